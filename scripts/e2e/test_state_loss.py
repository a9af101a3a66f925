"""What root can do at a coordinator that has lost its state, and what does not count as a loss."""

import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.host import DISK, Host
from harness.nodes import Cluster, program
from harness.process import run


@pytest.mark.smoke
@pytest.mark.namespaces
def test_root_uses_the_socket_while_admin_certificates_wait(hosts: Callable[..., list[Host]]) -> None:
    first, worker = hosts("c", "w")
    assert "node.sock" not in first.attempt("p2pctl cluster nodes").stderr
    for host in worker, first:
        host.stop("node")
    first.run(f"find {DISK['state']} -mindepth 1 -delete")
    first.start_node()

    created = first.attempt("p2pctl cluster join-token create --node w-2")
    assert created.returncode == 0, created.stderr
    assert "using /run/p2p/node.sock" in created.stderr
    refused = first.attempt(f"p2pctl cluster nodes --endpoint {first.address}:8001")
    assert refused.returncode == 4
    assert "--accept-state-loss" in refused.stderr and "certs issue" not in refused.stderr

    worker.start_node()
    first.await_output("node", "another node has sent all revocations")
    listed = first.attempt("p2pctl cluster nodes")
    assert listed.returncode == 0 and "node.sock" not in listed.stderr


@pytest.mark.namespaces
def test_a_new_member_does_not_end_the_wait(add_host: Callable[..., Host]) -> None:
    first = add_host("c")
    old = add_host("old", first)
    for host in old, first:
        host.stop("node")
    first.run(f"find {DISK['state']} -mindepth 1 -delete")
    first.start_node()

    new = add_host("new", first)
    for _ in "at its first start", "after a restart":
        # Nothing signals a comparison that has ended no wait.
        time.sleep(3)
        assert first.metrics()["p2p_revocations_incomplete"] == 1
        new.restart_node()

    old.start_node()
    first.await_output("node", "another node has sent all revocations")


def test_a_new_cluster_in_the_same_folder_loses_the_old_mark(new_cluster: Callable[..., Cluster]) -> None:
    cluster = new_cluster("c")
    cluster.start("c").await_ready().stop()
    assert Path("certs/c_cert.pem.started").exists()
    shutil.rmtree("c")
    for file in Path("certs").glob("*.pem"):
        file.unlink()
    run("p2pctl", "certs", "generate", "--out", "certs", "--node", "c:coordinator")
    assert not Path("certs/c_cert.pem.started").exists()


def test_an_upgrade_does_not_wait(new_cluster: Callable[..., Cluster], released_binaries: Path) -> None:
    cluster = new_cluster("c")
    for binary in program(released_binaries, "p2p-node"), None, program(released_binaries, "p2p-node"), None:
        node = cluster.start("c", binary, joins=False).await_ready()
        cluster.p2pctl("cluster", "nodes", at=node.address)
        node.stop()
