"""Nodes of the latest release beside new ones."""

import signal
import subprocess

import pytest

from harness.nodes import await_alive, program
from harness.process import wait_for


def test_the_latest_release_enforces_and_passes_on_the_entries_of_a_new_coordinator(new_cluster, released_binaries):
    def start(name, binary=None, **options):
        return cluster.start(name, binary, **options).await_ready()

    def exit_code(node, admin, line):
        return subprocess.call(["p2pctl", "--endpoint", node.address, *cluster.tls_arguments(admin), *line.split()])

    cluster = new_cluster("c", "old", "lost", "late")
    old_binary = program(released_binaries, "p2p-node")
    coordinator = start("c")
    old = start("old", old_binary)
    lost = start("lost")
    wait_for(lambda: all(list(node.states().values()) == ["alive"] * 3 for node in (coordinator, old)), "one cluster")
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


def test_compressed_gossip_passes_between_the_latest_release_and_new_nodes(new_cluster, released_binaries):
    def saving(node):
        samples = node.metrics()
        received = samples['p2p_gossip_bytes_total{direction="received"}']
        return 1 - received / samples['p2p_gossip_uncompressed_bytes_total{direction="received"}']

    def instances(node):
        return cluster.p2pctl("services", "list", at=node.address)

    cluster = new_cluster("c", "old", "new")
    nodes = [cluster.start("c"), cluster.start("old", program(released_binaries, "p2p-node")), cluster.start("new")]
    wait_for(
        lambda: all(node.ready() and list(node.states().values()) == ["alive"] * 3 for node in nodes), "one cluster"
    )
    for turn in range(8):
        for owner in nodes[:2]:
            name = f"{owner.name}-{turn}"
            cluster.p2pctl("services", "register", name, "--upstream", f"tcp://{owner.address}", at=owner.address)
            wait_for(lambda name=name: all(name in instances(node) for node in nodes), f"{name} is known everywhere")
    for node in nodes:
        assert not any(value for name, value in node.metrics().items() if name.startswith("p2p_gossip_refused_total"))
    # Without the history of a stream, LZ4 saves far less.
    assert min(map(saving, nodes[1:])) > 1 / 3


@pytest.mark.smoke
def test_a_coordinator_of_the_latest_release_trusts_new_members_with_named_listeners(new_cluster, released_binaries):
    cluster = new_cluster("c", "new")
    await_alive([cluster.start("c", program(released_binaries, "p2p-node")), cluster.start("new")])
    cluster.apply("listeners: [{by_name: true, nodes: [later]}]")
    assert "by_name" in cluster.p2pctl("policy", "get")
