"""Nodes of the latest release beside new ones."""

import signal
import subprocess

from nodes import program, wait_for


def test_the_latest_release_enforces_and_passes_on_the_entries_of_a_new_coordinator(new_cluster, released_binaries):
    def start(name, binary=None, **options):
        node = cluster.start(name, binary, **options)
        wait_for(node.ready, f"{name} is ready")
        return node

    def exit_code(node, admin, line):
        return subprocess.call(["p2pctl", "--endpoint", node.address, *cluster.tls_arguments(admin), *line.split()])

    cluster = new_cluster("c", "old", "lost", "late")
    old_binary = program(released_binaries, "p2p-node")
    coordinator = start("c")
    old = start("old", old_binary)
    lost = start("lost")
    wait_for(lambda: all(list(it.states().values()) == ["alive"] * 3 for it in (coordinator, old)), "one cluster")
    lost.stop(signal.SIGKILL)
    wait_for(lambda: coordinator.states()["lost"] == "down", "the loss")
    cluster.p2pctl("certs", "issue", "--admin=ann", "--out=certs")
    assert exit_code(coordinator, "admin", "cluster forget lost") == 0
    assert exit_code(coordinator, "admin", "certs revoke --admin ann") == 0
    assert exit_code(old, "ann", "cluster nodes") != 0
    coordinator.stop()

    cluster.seed = old.address
    late = start("late")
    wait_for(lambda: late.states().get("lost") == "left", "the old node passes the entries on")
    assert exit_code(late, "ann", "cluster nodes") != 0
    late.stop()
    for binary in old_binary, None:
        old.stop()
        old = start("old", binary, joins=False)
    assert [exit_code(old, admin, "cluster nodes") == 0 for admin in ("admin", "ann")] == [True, False]
