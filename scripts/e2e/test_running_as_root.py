"""A node does no damage to its own host: to the files of root, or to the ports of its servers."""

import os
import socket
import stat
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from harness.process import Trouble, run, wait_for

from .support.node_pair import start_pair

USER = 65534
PRECIOUS = b"only root may change this\n"
SERVER_PORT = 50_000


def precious(name):
    """A file of root's. It has the contents of that state file, if any, so that the node does not move it aside."""
    path = Path("roots", name).resolve()
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(Path("clean", name).read_bytes() if Path("clean", name).exists() else PRECIOUS)
    return path


def fingerprint():
    return {it: (it.read_bytes(), it.stat().st_uid, it.stat().st_mode) for it in Path("roots").iterdir()}


def as_user_links(path, target, is_hard=False):
    path.unlink(missing_ok=True)
    if is_hard:
        path.hardlink_to(target)
    else:
        path.symlink_to(target)
        os.lchown(path, USER, USER)


@pytest.mark.namespaces
@pytest.mark.parametrize("is_hard", [False, True])
def test_a_run_as_root_changes_nothing_through_the_link_of_any_file(new_cluster, is_hard):
    def run_node(default):
        """Has a node write all that it can. It may refuse some of that."""
        node = cluster.start("c", joins=False)
        wait_for(lambda: node.child.poll() is not None or " listening " in Path(node.log).read_text(), "a start")
        for line in f"policy default {default}", "token revoke --subject ann", "rpc call p2p.v1.SystemService/Examine":
            with suppress(Trouble):
                said = cluster.p2pctl(*line.split(), at=node.address)
                with open(node.log, "a") as log:
                    log.write(said)
        node.stop()
        return Path(node.log).read_text()

    cluster = new_cluster("c", audit_log="c/audit.jsonl", access_log="c/access.jsonl")
    state = Path("c").resolve()
    run("install", "-d", "-m", "700", "-o", str(USER), state)
    run_node("allow")
    written_in_place = {"lock", "audit.jsonl", "access.jsonl", "policy_held", "jwt_blacklist.json.journal"}
    names = {it.name for it in state.iterdir()}
    assert names > written_in_place
    run("cp", "-a", state, "clean")
    for name in sorted(names | {".examined.tmp", ".gossip_state.json.tmp"}):
        run("sh", "-c", "rm -r c c.log && cp -a clean c")
        as_user_links(state / name, precious(name), is_hard)
        before = fingerprint()
        is_refused = subprocess.call(["p2p-node", "--config=c.yaml", "--check"]) != 0
        said = run_node("deny")
        assert is_refused == (" listening " not in said or name == "access.jsonl"), name
        assert fingerprint() == before, name
        if name.endswith(".journal") and not is_hard:
            assert f"{name}.corrupt-" in said
        elif name in written_in_place | {".examined.tmp"}:
            assert f"{state / name} is a {'hard' if is_hard else 'symbolic'} link" in said


@pytest.mark.namespaces
def test_a_run_as_root_follows_a_users_link_only_to_a_directory_of_that_user(new_cluster):
    cluster = new_cluster("c", state_directory="home/state", audit_log="/dev/stderr")
    run("install", "-d", "-o", str(USER), "home", "disk")
    precious("lock")
    before = fingerprint()
    as_user_links(Path("home/state"), Path("roots").resolve())
    refused = cluster.start("c", joins=False)
    assert refused.child.wait(30) == 1
    assert "home/state is a user's symbolic link" in Path(refused.log).read_text()
    assert "symbolic link" in subprocess.getoutput("p2p-node --config=c.yaml --check")
    assert fingerprint() == before

    as_user_links(Path("home/state"), Path("disk").resolve())
    as_user_links(Path("home/cert.pem"), cluster.certificate("c"))
    node = cluster.start("c", settings={"ssl_cert_file": "home/cert.pem", "listen_socket": "home/node.sock"})
    node.await_ready()
    assert Path("disk/lock").stat().st_uid == USER
    assert stat.S_IMODE(Path("home/node.sock").stat().st_mode) == 0o660


@pytest.mark.namespaces
def test_a_run_as_root_creates_the_directory_of_the_units_socket(new_cluster):
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    new_cluster("c", listen_socket="/run/p2p/node.sock").start("c").await_ready()
    assert "alive" in run("p2pctl", "--endpoint", "unix:/run/p2p/node.sock", "cluster", "nodes")


@pytest.mark.namespaces
def test_the_check_refuses_a_full_disk_on_which_the_node_goes_on(new_cluster, stack):
    def check():
        return subprocess.run(["p2p-node", "--config", "c.yaml", "--check"], capture_output=True, text=True)

    cluster = new_cluster("c")
    run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=512k,mode=700", "tmpfs", "c")
    stack.callback(run, "umount", "--lazy", Path("c").resolve())
    node = cluster.start("c").await_ready()
    assert check().returncode == 0
    with suppress(OSError):
        Path("c/filler").write_bytes(bytes(1 << 20))
    refused = check()
    assert (refused.returncode, f"the disk of {Path('c').resolve()} is full" in refused.stderr) == (78, True)
    cluster.p2pctl("config", "reload")
    node.stop()
    assert cluster.start("c").child.wait(30) == 1
    Path("c/filler").unlink()
    assert check().returncode == 0


@pytest.mark.namespaces
@pytest.mark.parametrize("protocol", ["tcp", "http"])
def test_a_node_does_not_connect_to_itself_at_the_port_of_a_stopped_server(new_cluster, protocol):
    def attempts():
        return int(run("nstat", "-asz", "TcpActiveOpens").split()[2])

    pair = start_pair(new_cluster("entry", "provider"))
    with socket.create_server(("127.0.0.1", SERVER_PORT)):
        listener = pair.offer("db", SERVER_PORT, protocol, "--health-interval=100ms")
    # Each attempt at the server's port now gets that port as its own.
    Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(f"{SERVER_PORT} {SERVER_PORT}")
    before = attempts()
    for port in range(20_000, 20_020):
        with (
            suppress(ConnectionError),
            socket.create_connection(("127.0.0.1", listener), 10, ("127.0.0.2", port)) as client,
        ):
            client.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert not client.recv(100).startswith(b"GET")
    wait_for(lambda: attempts() > before + 25, "attempts and health checks")
    pair.provider.child.kill()
    pair.provider.child.wait()
    # Not even a TIME_WAIT, which would keep a server without SO_REUSEADDR from its port.
    assert run("ss", "-Htan", f"sport = :{SERVER_PORT} and dport = :{SERVER_PORT}") == ""


@pytest.mark.namespaces
def test_an_edit_of_a_bind_mounted_file_says_why_it_fails(new_cluster):
    new_cluster("c")
    Path("node.yaml").write_text("zone: a\n")
    run("mount", "--bind", "node.yaml", "node.yaml")
    said = subprocess.getoutput("p2pctl config set zone b --file node.yaml")
    run("umount", "node.yaml")
    assert "bind-mounted" in said and Path("node.yaml").read_text() == "zone: a\n"


def test_a_file_of_contexts_is_never_read_in_part(new_cluster):
    new_cluster("c")
    Path("p2pctl/config.yaml").write_text("contexts: [{name: a, endpiont: b}]\n")
    assert "did you mean endpoint?" in subprocess.getoutput("p2pctl context list")
    Path("p2pctl/config.yaml").write_text("# a comment\n" * 100_000 + "contexts: [{name: a}]\n")
    assert "larger than 1 MiB" in subprocess.getoutput("p2pctl context list")
