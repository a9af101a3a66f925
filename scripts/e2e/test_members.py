"""Who belongs to the cluster: a permanent member until it is retired, and an ephemeral one while it runs."""

import json
import os
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from harness.nodes import await_alive, program
from harness.process import Trouble, free_ports, wait_for

from .support.findings import await_findings, findings

STATE = "var/lib/p2p-node"


@pytest.fixture
def offering(stack):
    """Returns the settings of a node that provides a TCP service of that name."""
    port = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024)).getsockname()[1]
    return lambda name: {"services": [{"name": name, "upstream": f"tcp://127.0.0.1:{port}"}]}


def saved(name):
    """The members that a node expects, with whether they have stopped."""
    state = json.loads(Path(name, "gossip_state.json").read_text())
    return dict.fromkeys(state["expected"], False) | dict.fromkeys(state.get("stopped", []), True)


def member(node, name):
    return next(
        (member for member in json.loads(node.get("/cluster/nodes")[1])["items"] if member["node_id"] == name), {}
    )


def power_cut(*nodes):
    """Freezes all nodes first, so that no node sees another's end."""
    for node in nodes:
        node.child.send_signal(signal.SIGSTOP)
    for node in nodes:
        node.stop(signal.SIGKILL)


def restart(cluster, coordinator, binary=None):
    return cluster.start(coordinator.name, binary, port=coordinator.port, joins=False).await_ready()


def join(cluster, folder, token, **settings):
    """Starts a new host with the name web-1."""
    os.makedirs(folder, exist_ok=True)
    Path(folder, "token").write_text(token)
    files = {"ssl_cert_file": "cert", "ssl_key_file": "key", "ssl_ca_cert_file": "ca", "join_token_file": "token"}
    paths = {key: os.path.abspath(f"{folder}/{name}") for key, name in (files | {"state_directory": "state"}).items()}
    return cluster.start("web-1", settings=paths | settings).await_ready(60)


def test_a_stopped_host_is_missed_until_it_is_retired_or_evicted(new_cluster, offering):
    cluster = new_cluster("c", "w", "db", "batch", "spot", member_absent_after="10s")
    listening = {"listeners": [{"listen": free_ports(1)[0], "service": "orders"}]}
    first, worker = cluster.start("c"), cluster.start("w", settings=listening)
    db, batch = cluster.start("db", settings=offering("orders")), cluster.start("batch", settings=offering("jobs"))
    spot = cluster.start("spot", settings=offering("render") | {"ephemeral": True})
    await_alive([first, worker, db, batch, spot])
    cluster.p2pctl("services", "drain", "jobs", at=batch.address)
    for node in spot, batch, db:
        node.stop()
    wanted = ("no_provider", "orders"), ("node_absent", "db"), ("node_absent", "batch")
    await_findings(first, *wanted)
    assert json.loads(cluster.p2pctl("ca", "rotate", "--yes", "--no-wait", "-o", "json"))["away"] == ["batch", "db"]

    power_cut(first, worker)
    nodes = [restart(cluster, first), cluster.start("w", settings=listening)]
    await_alive(nodes)
    for node in nodes:
        await_findings(node, *wanted)
        assert node.states() == {"c": "alive", "w": "alive", "db": "left", "batch": "left"}
        assert json.loads(node.get("/health")[1])["status"] == "degraded"
        assert '"node_id":"db"' not in node.get("/prometheus/targets")[1]
    assert "batch (away), db (away)" in cluster.p2pctl("ca", "rotate", "--status")

    cluster.p2pctl("cluster", "evict", "batch", "--yes")
    cluster.p2pctl("cluster", "forget", "db")
    assert "away" not in cluster.p2pctl("ca", "rotate", "--status")
    await_findings(nodes[0], ("listener_without_service", "w"))


def test_after_a_power_cut_only_the_host_that_has_not_retired_is_down(new_cluster, offering):
    cluster = new_cluster("c", "away", "retired", "db")
    first, away = map(cluster.start, ["c", "away"])
    retired = cluster.start("retired", settings={"state_directory": os.path.abspath(f"host/{STATE}")})
    db = cluster.start("db", settings=offering("orders") | {"outbound_only": True, "advertise_addresses": []})
    await_alive([first, away, retired, db])
    away.stop()
    assert saved("away") == {"c": False, "db": False, "retired": False}
    subprocess.run(["p2pctl", "leave", "--yes", "--root=host"], check=True)
    wait_for(lambda: "retirement is signed" in Path(first.log).read_text(), "the coordinator signs")
    wait_for(lambda: saved("c") == {"away": True, "db": False}, "the list is on disk")

    power_cut(first, db)
    nodes = [restart(cluster, first), cluster.start("away")]
    await_alive(nodes)
    assert findings(nodes[1]) == set()
    for node in nodes:
        await_findings(node, ("no_provider", "orders"), ("node_down", "db"))
        assert node.states() == {"away": "alive", "c": "alive", "db": "down"}
        assert '"node_id":"db"' in node.get("/prometheus/targets")[1]
    assert "before this node's start" in cluster.p2pctl("cluster", "why", "db")
    cluster.p2pctl("cluster", "forget", "db")
    for node in nodes:
        await_findings(node)


def test_a_retired_hosts_service_is_missed_only_if_another_host_has_lost_it(new_cluster, offering):
    cluster = new_cluster("c", "retired", "db")
    services = offering("orders")["services"] + offering("jobs")["services"]
    first, db = cluster.start("c"), cluster.start("db", settings=offering("orders"))
    settings = {"state_directory": os.path.abspath(f"host/{STATE}"), "services": services}
    await_alive([first, db, cluster.start("retired", settings=settings)])
    wait_for(lambda: len(member(first, "retired").get("services", [])) == 2, "both services are announced")
    subprocess.run(["p2pctl", "leave", "--yes", "--root=host"], check=True)
    # This stop comes later, so the grace period for a restart of the retired node is over when the finding appears.
    db.stop()
    await_findings(first, ("no_provider", "orders"))
    cluster.p2pctl("cluster", "forget", "db", "--yes")
    await_findings(first)


def test_a_coordinator_forgets_a_host_that_only_others_know(new_cluster):
    cluster = new_cluster("c", "w", "gone")
    first, worker, gone = nodes = list(map(cluster.start, ["c", "w", "gone"]))
    await_alive(nodes)
    gone.stop()
    wait_for(lambda: saved("w") == {"c": False, "gone": True}, "the stop is on disk")
    power_cut(first, worker)
    shutil.rmtree("c")
    # Without the worker's revocations, the coordinator would accept no admin.
    worker = cluster.start("w")
    first, worker = nodes = [restart(cluster, first), worker]
    await_alive(nodes)
    assert [node.states().get("gone") for node in nodes] == [None, "left"]
    with pytest.raises(Trouble, match="exited with 3"):
        cluster.p2pctl("cluster", "forget", "goen")
    cluster.p2pctl("cluster", "forget", "gone")
    assert "gone" not in worker.states()


@pytest.mark.smoke
def test_a_token_with_a_pattern_makes_a_worker_ephemeral(new_cluster, binaries):
    cluster = new_cluster("c")
    first = cluster.start("c").await_ready()
    token = cluster.p2pctl("cluster", "join-token", "create", "--node=web-*", "--uses=9")
    join(cluster, "one", token).stop()
    worker = join(cluster, "one", token)
    wait_for(lambda: member(first, "web-1").get("state") == "alive", "it is back")
    assert member(first, "web-1")["ephemeral"]
    assert saved("c") == {}

    cluster.p2pctl("config", "set", "ephemeral", "false", "--file=web-1.yaml", "--reload", at=worker.address)
    wait_for(lambda: saved("c") == {"web-1": False}, "it is expected")

    os.makedirs("host/usr/bin")
    os.mkdir("host/etc")
    Path("host/etc/passwd").write_text(f"p2p:x:{os.geteuid()}:{os.getegid()}::/{STATE}:/bin/false\n")
    os.symlink(program(binaries, "p2p-node"), "host/usr/bin/p2p-node")
    command = ["p2pctl", "join", token, "--root=host", "--node=web-2", f"--port={free_ports(1)[0]}"]
    assert "ephemeral: no alert fires" in subprocess.check_output(command, text=True)
    assert os.listdir(f"host/{STATE}") == ["joined_ephemeral"]


def test_the_name_of_a_worker_that_has_left_is_free_after_a_restart(new_cluster):
    cluster = new_cluster("c", "w")
    first, other = nodes = list(map(cluster.start, ["c", "w"]))
    await_alive(nodes)
    token = cluster.p2pctl("cluster", "join-token", "create", "--node=web-*", "--uses=9")
    worker = join(cluster, "one", token)
    await_alive([*nodes, worker])
    worker.stop()
    wait_for(lambda: "has_left" in Path("c/identity_state.json").read_text(), "the stop is on disk")
    power_cut(first, other)
    nodes = [restart(cluster, first), cluster.start("w")]
    await_alive([*nodes, join(cluster, "two", token)])


@pytest.mark.parametrize(("admitted", "settings"), [("web-1", {}), ("web-*", {"ephemeral": False})])
def test_a_pattern_takes_the_name_of_a_permanent_worker_only_once_it_is_retired(new_cluster, admitted, settings):
    cluster = new_cluster("c")
    first = cluster.start("c").await_ready()
    own, group = (
        cluster.p2pctl("cluster", "join-token", "create", f"--node={pattern}") for pattern in (admitted, "web-*")
    )
    worker = join(cluster, "one", own, **settings)
    await_alive([first, worker])
    worker.stop()
    wait_for(lambda: saved("c") == {"web-1": True}, "the stop is on disk")
    assert "keeps_name" in Path("c/gossip_state.json").read_text()
    with pytest.raises(Trouble, match="its holder is permanent"):
        join(cluster, "two", group)
    cluster.p2pctl("cluster", "forget", "web-1")
    await_alive([first, join(cluster, "two", group)])
    assert cluster.p2pctl("cluster", "nodes", "-owide").endswith(" yes")


def test_a_pattern_takes_the_name_of_a_stopped_worker_of_unknown_origin(new_cluster):
    cluster = new_cluster("c", "web-1")
    first, worker = nodes = list(map(cluster.start, ["c", "web-1"]))
    await_alive(nodes)
    worker.stop()
    await_alive([first, join(cluster, "two", cluster.p2pctl("cluster", "join-token", "create", "--node=web-*"))])


def test_the_latest_release_takes_over_the_list_and_hands_it_back(new_cluster, released_binaries):
    cluster = new_cluster("c", "stopped", "crashed")
    first, stopped, crashed = nodes = list(map(cluster.start, ["c", "stopped", "crashed"]))
    await_alive(nodes)
    stopped.stop()
    crashed.stop(signal.SIGKILL)
    wait_for(lambda: first.states()["crashed"] == "down", "the crash is seen")
    first.stop()

    expected = {"c": "alive", "crashed": "down", "stopped": "left"}
    first = restart(cluster, first, program(released_binaries, "p2p-node"))
    assert first.states() == expected
    first.stop()
    assert restart(cluster, first).states() == expected
