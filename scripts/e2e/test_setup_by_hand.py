"""What an operator is told is true, and a mistake at setup leaves a host that works."""

import json
import os
import shutil
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.host import DISK
from harness.process import ROOT, wait_for

from .support.tcp_mesh import TIMEOUT, TcpMesh

UNIT = Path("/etc/systemd/system/p2p-node.service")


def refusal(host, line):
    done = host.attempt(line)
    assert done.returncode != 0, done.stdout
    return done.stderr


@contextmanager
def coordinator(binaries, folder):
    command = [binaries / "p2p-node", "--config", "coordinator.yaml"]
    with (folder / "log").open("w") as log, subprocess.Popen(command, cwd=folder, stderr=log) as node:
        try:
            wait_for(lambda: "listening" in (folder / "log").read_text(), "the node listens")
            yield
        finally:
            node.terminate()


@pytest.mark.namespaces
def test_root_on_a_worker_gets_advice_that_helps(hosts):
    first, worker = hosts("c", "w")
    first.run("p2pctl policy default allow")
    register = f"p2pctl services register db --upstream tcp://{worker.address}:5432"
    said = refusal(worker, register)
    assert "not on loopback" in said and "--cert" not in said
    worker.run(said.split("`")[1])
    worker.run(register)
    assert "admits nobody at a listener" in worker.attempt("p2pctl policy who db").stderr
    said = refusal(worker, "p2pctl policy allow db --caller admin")
    assert "on a coordinator's host" in said and "CA certificate" not in said


@pytest.mark.namespaces
def test_a_firewall_that_rejects_the_port_is_named_at_either_end(hosts):
    first, worker = hosts("c", "w")
    token = first.run("p2pctl cluster join-token create --node w-2")
    worker.stop("node")
    for folder in DISK.values():
        worker.run(f"find {folder} -mindepth 1 -delete")

    @contextmanager
    def rejecting(host):
        host.run("nft 'add table inet wall; add chain inet wall input { type filter hook input priority 0; }'")
        host.run("nft add rule inet wall input tcp dport 8001 reject with icmpx admin-prohibited")
        yield
        host.run("nft delete table inet wall")

    with rejecting(first):
        said = refusal(worker, f"p2pctl join {token}")
        assert "a firewall rejects" in said and "--add-port=8001/tcp" in said and "ip route" not in said
        for verb in "cluster nodes", "health":
            line = f"p2pctl {verb} --endpoint {first.address}:8001 --ca /etc/p2p/certs/ca_cert.pem"
            assert "a firewall rejects" in refusal(first, line)
    with rejecting(worker):
        assert "a firewall rejects" in refusal(worker, f"p2pctl join {token}")
    worker.run(f"p2pctl join {token}")


@pytest.mark.namespaces
def test_join_writes_all_coordinators_and_fails_once_evicted(hosts):
    first, second, worker = hosts("c", "spare", "w")

    def join(flags):
        return f"p2pctl join {first.run(f'p2pctl cluster join-token create {flags}')}"

    for host, flags in (second, "--node c-2 --role coordinator"), (worker, "--node w-2"):
        host.stop("node")
        for folder in "etc", "state":
            subprocess.run(["find", host.folder / folder, "-mindepth", "1", "-delete"], check=True)
        host.run(join(flags))
        host.start_node()
    addresses = worker.run("p2pctl config get coordinator_addresses")
    assert f"{first.address}:8001" in addresses and f"{second.address}:8001" in addresses
    again = join("--node w-2")
    worker.run(again)
    first.run("p2pctl cluster evict w-2 --yes")
    assert "was evicted" in refusal(worker, again)


@pytest.mark.namespaces
def test_a_run_as_root_leaves_its_files_to_the_unit(hosts):
    [host] = hosts("c", audit_log="/var/lib/p2p-node/audit.jsonl")
    host.run("p2pctl policy default deny")
    host.stop("node")
    state = host.folder / "state"
    for name in "lock", "audit.jsonl", "policy_held":
        (state / name).unlink()
    host.start("by-hand", "p2p-node --config /etc/p2p/node.yaml", "root", ready="listening")
    host.run("p2pctl policy default allow")
    host.stop("by-hand")
    assert {it.owner() for it in state.iterdir()} == {"p2p"}
    host.start_node()


@pytest.mark.namespaces
def test_a_first_run_as_root_leaves_its_directories_to_the_owner(binaries, tmp_path):
    shutil.copy(Path(ROOT, "config/coordinator.yaml"), tmp_path)
    os.chown(tmp_path, 65534, 65534)
    with coordinator(binaries, tmp_path):
        pass
    assert (tmp_path / "certs/ca_key.pem").exists() and list(tmp_path.glob("data/**/lock"))
    assert {it.name for it in tmp_path.rglob("*") if it.stat().st_uid == 0} == {"coordinator.yaml", "log"}


@pytest.mark.namespaces
def test_doctor_names_a_unit_that_keeps_no_connections(hosts):
    [host] = hosts("c")
    current = Path(ROOT, "deploy/systemd", UNIT.name).read_text()
    UNIT.parent.mkdir(parents=True, exist_ok=True)
    for text in current.replace("RestartKillSignal", "#RestartKillSignal"), current:
        UNIT.write_text(text)
        assert ("lacks RestartKillSignal" in host.attempt("p2pctl doctor").stdout) == (text != current)


@pytest.mark.namespaces
@pytest.mark.parametrize("folder", ["", "certs/"])
@pytest.mark.parametrize("is_node_first", [True, False])
def test_the_first_steps_work_in_either_order(binaries, tmp_path, stack, folder, is_node_first):
    def p2pctl(*words):
        return subprocess.call([binaries / "p2pctl", *words], cwd=tmp_path) == 0

    os.environ["XDG_CONFIG_HOME"] = str(tmp_path)
    config = shutil.copy(Path(ROOT, "config/coordinator.yaml"), tmp_path)
    Path(config).write_text(Path(config).read_text().replace('"certs/', f'"{folder}'))
    assert is_node_first or p2pctl("certs", "generate")
    if not is_node_first:
        # As a worker in the same folder is told to.
        shutil.copy(tmp_path / "certs/ca_cert.pem", tmp_path)
    stack.enter_context(coordinator(binaries, tmp_path))
    assert not is_node_first or p2pctl("certs", "generate")
    assert p2pctl("cluster", "nodes") and p2pctl("cluster", "join-token", "create", "--node=w-1")
    assert len(list(tmp_path.rglob("ca_key.pem"))) == 1


@pytest.mark.namespaces
def test_the_advice_leads_through_a_first_and_a_second_try(binaries, tmp_path):
    def run(line, check=True):
        return subprocess.run(line.split(), cwd=folder, env=variables, capture_output=True, text=True, check=check)

    def follow(done):
        return run(done.stderr.split("`")[1])

    variables = {"PATH": str(binaries), "XDG_CONFIG_HOME": str(tmp_path)}
    for folder in tmp_path / "first", tmp_path / "second":
        shutil.copytree(Path(ROOT, "config"), folder)
        with coordinator(binaries, folder):
            if folder.name == "first":
                follow(run("p2pctl cluster nodes", check=False))
            else:
                follow(run("p2pctl certs generate"))
                run("p2pctl certs generate --force")
            assert "alive" in run("p2pctl cluster nodes").stdout


@pytest.mark.parametrize("mistake", [{"ssl_key_file": "lost.pem"}, {"no_such_key": 1}])
def test_clients_of_a_node_that_cannot_start_are_refused(new_cluster, stack, mistake):
    site = TcpMesh(new_cluster, stack)
    with site.away("entry"):
        site.configure("entry", **mistake)
    assert site.nodes["entry"].child.wait(TIMEOUT) != 0
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", site.port))
    site.managers["entry"].read()
    assert site.managers["entry"].stored == {}


def test_disallowing_tokens_names_the_subjects_that_remain(binaries, tmp_path):
    policy = tmp_path / "policy.yaml"
    rule = {"methods": ["shop.Stock/*"], "allow": ["token", "ci-bot", "workload:shop"]}
    policy.write_text(f"default: deny\nworkloads: {{shop: {{nodes: [w]}}}}\naccess:\n  - {json.dumps(rule)}\n")
    command = [binaries / "p2pctl", "policy", "disallow", "shop.Stock", "--caller=token", "--file", policy]
    said = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert "ci-bot may still call" in said and "shop may still" not in said
    command[2:5] = "allow", "shop.Stock", "--caller=token:ci"
    assert "write --caller ci" in subprocess.run(command, capture_output=True, text=True, check=True).stderr
