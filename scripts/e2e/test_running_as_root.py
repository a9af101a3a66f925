"""Root's commands on a host: they leave files to their owner, follow no user's link, and get true advice."""

import os
import shutil
import stat
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from harness.process import ROOT, Trouble, run, wait_for

from .support.by_hand import coordinator
from .support.on_host import refusal

USER = 65534
PRECIOUS = b"only root may change this\n"


def precious(name):
    """A file of root's. It has the contents of that state file, if any, so that the node does not move it aside."""
    path = Path("roots", name).resolve()
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(Path("clean", name).read_bytes() if Path("clean", name).exists() else PRECIOUS)
    return path


def fingerprint():
    return {path: (path.read_bytes(), path.stat().st_uid, path.stat().st_mode) for path in Path("roots").iterdir()}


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
                output = cluster.p2pctl(*line.split(), at=node.address)
                with open(node.log, "a") as log:
                    log.write(output)
        node.stop()
        return Path(node.log).read_text()

    cluster = new_cluster("c", audit_log="c/audit.jsonl", access_log="c/access.jsonl")
    state = Path("c").resolve()
    run("install", "-d", "-m", "700", "-o", str(USER), state)
    run_node("allow")
    written_in_place = {"lock", "audit.jsonl", "access.jsonl", "policy_held", "jwt_blacklist.json.journal"}
    names = {path.name for path in state.iterdir()}
    assert names > written_in_place
    run("cp", "-a", state, "clean")
    for name in sorted(names | {".examined.tmp", ".gossip_state.json.tmp"}):
        run("sh", "-c", "rm -r c c.log && cp -a clean c")
        as_user_links(state / name, precious(name), is_hard)
        before = fingerprint()
        is_refused = subprocess.call(["p2p-node", "--config=c.yaml", "--check"]) != 0
        output = run_node("deny")
        assert is_refused == (" listening " not in output or name == "access.jsonl"), name
        assert fingerprint() == before, name
        if name.endswith(".journal") and not is_hard:
            assert f"{name}.corrupt-" in output
        elif name in written_in_place | {".examined.tmp"}:
            assert f"{state / name} is a {'hard' if is_hard else 'symbolic'} link" in output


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
def test_root_on_a_worker_gets_advice_that_helps(hosts):
    first, worker = hosts("c", "w")
    first.run("p2pctl policy default allow")
    register = f"p2pctl services register db --upstream tcp://{worker.address}:5432"
    output = refusal(worker, register)
    assert "not on loopback" in output and "--cert" not in output
    worker.run(output.split("`")[1])
    worker.run(register)
    assert "allows nobody at a listener" in worker.attempt("p2pctl policy who db").stderr
    output = refusal(worker, "p2pctl policy allow db --caller admin")
    assert "on a coordinator's host" in output and "CA certificate" not in output


@pytest.mark.smoke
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
    assert {path.owner() for path in state.iterdir()} == {"p2p"}
    host.start_node()


@pytest.mark.namespaces
def test_a_first_run_as_root_leaves_its_directories_to_the_owner(binaries, tmp_path):
    shutil.copy(Path(ROOT, "config/coordinator.yaml"), tmp_path)
    os.chown(tmp_path, 65534, 65534)
    with coordinator(binaries, tmp_path):
        pass
    assert (tmp_path / "certs/ca_key.pem").exists() and list(tmp_path.glob("data/**/lock"))
    assert {path.name for path in tmp_path.rglob("*") if path.stat().st_uid == 0} == {"coordinator.yaml", "log"}
