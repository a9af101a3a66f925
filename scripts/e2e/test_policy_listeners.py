"""Listeners that the policy declares, at nodes whose service manager keeps their sockets."""

import json
import socket
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from harness.process import free_ports, wait_for

from .support.tcp_mesh import ACCESS, WORKLOADS, TcpMesh, assert_carries, assert_reset

ALL_PORTS = {"policy_listener_ports": ["1024-65535"]}


@pytest.fixture
def site(new_cluster):
    with ExitStack() as stack:
        site = TcpMesh(new_cluster, stack)
        for name in site.nodes:
            site.configure(name, **ALL_PORTS)
            site.p2pctl(name, "config", "reload")
        yield site


def declare(site, *entries):
    listeners = [{"service": "db", "listen": port, "nodes": [node]} for node, port in entries]
    site.apply(f"{ACCESS}listeners: {json.dumps(listeners)}\n")


def declare_in_vain(site: TcpMesh, *entries: tuple[str, int], service: str = "db") -> subprocess.CompletedProcess[str]:
    """Applies listeners of which a node cannot open one."""
    declared = [{"service": service, "listen": port, "nodes": [node]} for node, port in entries]
    Path("next.yaml").write_text(f"{WORKLOADS}{ACCESS}listeners: {json.dumps(declared)}\n")
    applied = site.cluster.attempt("policy", "apply", "next.yaml", "-o", "json")
    assert applied.returncode == 6, applied.stderr
    return applied


def assert_stays_free(port: int) -> None:
    # A node retries its listeners every 2 s.
    time.sleep(3)
    assert is_free(port)


def listeners(site, node="entry"):
    return json.loads(site.p2pctl(node, "listeners", "list", "-o", "json"))["items"]


def findings(site):
    doctor = site.cluster.attempt("doctor", "-o", "json", at=site.nodes["hub"].address)
    return [finding for finding in json.loads(doctor.stdout)["items"] if finding["check"] == "node_impaired"]


def is_free(port):
    with suppress(OSError), socket.create_server(("127.0.0.1", port)):
        return True
    return False


def move_into_policy(site):
    declare(site, ("entry", site.port))
    assert [listener["from_policy"] for listener in listeners(site)] == [False]
    output = site.p2pctl("entry", "listeners", "remove", "db", "--file", "entry.yaml")
    assert "now comes from the cluster's policy" in output
    assert [(listener["from_policy"], listener["open"]) for listener in listeners(site)] == [(True, True)]


@pytest.mark.smoke
def test_a_connection_outlasts_the_move_a_reload_another_policy_and_a_restart(site):
    connection = site.connect()
    move_into_policy(site)
    assert_carries(*connection)
    site.p2pctl("entry", "config", "reload")
    declare(site, ("provider", free_ports(1)[0]), ("entry", site.port))
    assert_carries(*connection)
    site.restart("entry")
    assert_carries(*connection)
    assert site.complaints() == []

    refusal = site.cluster.attempt("listeners", "remove", "db", "--file", "entry.yaml", at=site.nodes["entry"].address)
    assert refusal.returncode == 1
    assert "repeat this command with --policy" in refusal.stderr

    rollback = site.cluster.attempt("policy", "rollback", "--to", "1")
    assert f"this closes the listener 127.0.0.1:{site.port} for db on entry" in rollback.stderr
    assert_reset(connection[0])
    wait_for(lambda: is_free(site.port), "the port is free")


def test_the_port_is_open_at_readiness_without_a_coordinator(site):
    move_into_policy(site)
    site.nodes["hub"].stop()
    with site.away("entry"):
        site.managers["entry"].close()
        assert is_free(site.port)
    site.nodes["entry"].await_ready()
    wait_for(lambda: "listening" in Path(site.nodes["entry"].log).read_text()[site.nodes["entry"].log_start :], "ready")
    assert_carries(*site.connect())


def test_a_stored_socket_stays_until_the_node_knows_the_policy(site):
    move_into_policy(site)
    for name in "hub", "provider":
        site.nodes[name].stop()
    with site.away("entry"):
        next(Path().rglob("entry*/policy.json")).unlink()
    wait_for(lambda: "policy.json is missing" in Path(site.nodes["entry"].log).read_text(), "the node lacks the policy")
    site.p2pctl("entry", "config", "reload")
    site.managers["entry"].read()
    assert any(name.endswith(f"_{site.port}") for name in site.managers["entry"].stored)

    for name in "hub", "provider":
        site.managers[name].start_again(site.nodes[name])
    wait_for(
        lambda: any(listener["open"] and listener["providers"] for listener in listeners(site)),
        "the listener is open again",
    )
    assert_carries(*site.connect())


def test_a_port_that_the_host_does_not_give_up_is_a_finding_only_for_that_host(site):
    connection = site.connect()
    busy, other = free_ports(2)
    upstream = site.server.getsockname()[1]
    with socket.create_server(("127.0.0.1", busy)):
        applied = declare_in_vain(site, ("entry", busy), ("entry", other))
        assert f"entry: it has not opened the listener 127.0.0.1:{busy} for db" in applied.stderr
        assert list(json.loads(applied.stdout)["unopened"]) == ["entry"]
        (finding,) = wait_for(lambda: findings(site), "the finding")
        assert finding["subject"] == "entry"
        assert f"127.0.0.1:{busy}" in finding["what"]
        assert "in use" in finding["what"]
        assert "p2pctl config reload" in finding["fix"]
        site.p2pctl("entry", "config", "reload")
        site.restart("entry")
        assert [listener["open"] for listener in listeners(site)] == [True, False, True]
    assert_stays_free(busy)
    site.restart("entry")
    assert is_free(busy)
    site.p2pctl("entry", "config", "reload")
    assert all(listener["open"] for listener in listeners(site))
    site.restart("entry")
    assert all(listener["open"] for listener in listeners(site))
    assert findings(site) == []
    assert_carries(*connection)

    site.server.close()
    declare_in_vain(site, ("provider", upstream), ("entry", other))
    wait_for(lambda: "upstreams" in str(listeners(site, "provider")), "the upstream keeps its address")
    assert is_free(upstream)

    site.configure("entry", policy_listener_ports=[busy])
    site.p2pctl("entry", "config", "reload")
    assert "policy_listener_ports" in listeners(site)[1]["problem"]
    site.configure("entry", **ALL_PORTS)
    site.p2pctl("entry", "config", "reload")
    wait_for(lambda: all(listener["open"] for listener in listeners(site)), "the node opens the port again")


def test_only_a_change_of_its_own_entry_lets_a_listener_try_a_taken_port_again(site: TcpMesh) -> None:
    busy, other = free_ports(2)
    with socket.create_server(("127.0.0.1", busy)):
        declare_in_vain(site, ("hub", busy))
    declare(site, ("hub", busy), ("entry", other))
    assert_stays_free(busy)
    site.apply(f"{ACCESS}listeners: [{{service: cache, listen: {busy}, nodes: [hub]}}]\n")
    assert [listener["open"] for listener in listeners(site, "hub")] == [True]


def test_a_port_in_time_wait_is_not_another_programs(site: TcpMesh) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)):
            server.accept()[0].close()
    declare(site, ("entry", port))
    assert all(listener["open"] for listener in listeners(site))


def test_a_node_that_has_opted_out_does_not_count(site: TcpMesh) -> None:
    site.configure("entry", policy_listener_ports=[])
    site.p2pctl("entry", "config", "reload")
    declare(site, ("entry", site.server.getsockname()[1]))
    assert [listener["from_policy"] for listener in listeners(site)] == [False]


def test_the_port_of_a_health_url_is_no_listener(site: TcpMesh) -> None:
    health, upstream, declared = free_ports(3)
    register = ["services", "register", "cache", "--upstream", f"tcp://127.0.0.1:{upstream}", "--health-url"]
    site.p2pctl("entry", *register, f"http://127.0.0.1:{health}/up?key=k")
    assert "health_url" in declare_in_vain(site, ("entry", health), ("entry", declared)).stderr
    assert is_free(health)
    refusal = site.cluster.attempt(*register, f"http://127.0.0.1:{declared}/up", at=site.nodes["entry"].address)
    assert "the health URL is one of this node's own listeners" in refusal.stderr


def test_the_previous_release_is_named_and_starts_with_the_stored_ports(site: TcpMesh, released_binaries: Path) -> None:
    first, second = free_ports(2)
    with socket.create_server(("127.0.0.1", first)):
        declare_in_vain(site, ("entry", first))
        wait_for(Path("entry/taken_ports.json").exists, "the port is stored")
        site.managers["entry"].restart(site.nodes["entry"], released_binaries / "p2p-node")
        wait_for(lambda: site.nodes["hub"].states()["entry"] == "alive", "the node is back")
        with socket.create_server(("127.0.0.1", second)):
            applied = declare_in_vain(site, ("entry", first), ("entry", second))
        assert f"127.0.0.1:{second}" in json.loads(applied.stdout)["unopened"]["entry"]
