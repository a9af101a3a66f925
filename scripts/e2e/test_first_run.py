"""The first commands that a user runs."""

import json
import random
import re
import shlex
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from harness import servers
from harness.process import ROOT, is_free, run


@pytest.fixture(autouse=True)
def cluster(new_cluster):
    return new_cluster("unused")


@pytest.fixture
def ports():
    """Three consecutive ones, below the ephemeral range."""
    ranges = (range(base, base + 3) for base in random.sample(range(20_000, 30_000), 100))
    return next(ports for ports in ranges if all(map(is_free, ports)))


def exit_code(line):
    return subprocess.call(shlex.split(line), stdin=subprocess.DEVNULL, timeout=120)


def test_check_accepts_the_stock_files_and_refuses_invalid_files():
    Path("clone").mkdir()
    Path("clone/config").symlink_to(Path(ROOT, "config"))
    Path("clone/unknown.yaml").write_text("node_id: a\nprot: 8001\n")
    for line, code in {
        "p2p-node --config config/coordinator.yaml --check": 0,
        "p2p-node --config config/worker.yaml --check": 0,
        "p2p-node --config unknown.yaml --check": 78,
        "P2PNODE_PORT=x p2p-node --config config/worker.yaml --check": 78,
        "p2p-node --no-such-flag": 2,
    }.items():
        assert exit_code(f"env -C clone {line}") == code


def test_certificates_verify_only_against_their_ca_and_are_not_overwritten():
    leaves = "own/a_cert.pem own/b_cert.pem own/admin_cert.pem"
    for line, code in {
        "generate --out own --node a:coordinator --node b": 0,
        f"inspect own/ca_cert.pem {leaves}": 0,
        f"verify --ca own/ca_cert.pem {leaves}": 0,
        "generate --out own --node a:coordinator": 1,
        "generate --out others": 0,
        "verify --ca others/ca_cert.pem own/b_cert.pem": 1,
    }.items():
        assert exit_code(f"p2pctl certs {line}") == code
    assert Path("own/ca_key.pem").stat().st_mode & 0o777 == 0o600


def test_dev_once_ends_by_itself(ports):
    assert exit_code(f"p2pctl dev --once --base-port {ports[0]} --dir once") == 0


@pytest.mark.smoke
def test_dev_serves_curl_and_leaves_nothing_after_ctrl_c(cluster, ports):
    def request(status, path, *options):
        curl = ["curl", "-sS", "--max-time", "10", "--cacert", "dev/certs/ca_cert.pem", "-o", "body"]
        assert run(*curl, "-w", "%{http_code}", *options, f"https://localhost:{ports[0]}{path}") == str(status)
        return Path("body").read_text()

    dev = cluster.run("dev", ["p2pctl", "dev", f"--base-port={ports[0]}", "--dir=dev"]).await_output("Ctrl-C")
    pids = re.findall(r"^ *\S+ +(?:coordinator|worker) +\S+ +(\d+)", Path(dev.log).read_text(), re.MULTILINE)
    assert len(pids) == 3

    admin = ["--cert", "dev/certs/admin_cert.pem", "--key", "dev/certs/admin_key.pem"]
    assert '"status":"healthy"' in request(200, "/health")
    request(401, "/cluster/nodes")
    assert request(200, "/cluster/nodes", *admin).count('"state":"alive"') == 3
    call = {"jsonrpc": "2.0", "id": 1, "method": "p2p.v1.SystemService/Echo", "params": {"message": "hello"}}
    assert '"message":"hello"' in request(200, "/rpc", *admin, "--json", json.dumps(call))
    # The response precedes the body, and must not turn into a stream reset.
    for _ in range(10):
        request(415, "/rpc", *admin, "--data", "{}")
    metrics = request(200, "/metrics")
    assert 'p2p_members{state="alive"} 3' in metrics.splitlines()
    servers.install_prometheus()
    subprocess.run(["promtool", "check", "metrics"], input=metrics, text=True, check=True)

    dev.stop(signal.SIGINT, 60)
    assert dev.child.returncode == 0
    assert [pid for pid in pids if Path("/proc", pid).exists()] == []
    for port in ports:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port))
