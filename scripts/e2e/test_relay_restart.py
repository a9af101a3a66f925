"""A relay restarts or stops as quietly as a node on a LAN."""

import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from harness.process import free_ports, wait_for

from .support.mesh import OUTBOUND_ONLY, Mesh
from .support.server import serve_http
from .support.tcp_mesh import (
    ACCESS,
    RESETS,
    TIMEOUT,
    TcpMesh,
    assert_carries,
    post_during_restart,
    read,
)


@pytest.mark.smoke
def test_the_last_request_of_the_only_relay_reaches_its_database(new_cluster, stack):
    site = TcpMesh(new_cluster, stack, is_relayed=True)
    connections = [site.connect()]

    def query():
        connections.append(site.connect())
        assert_carries(*connections[0])

    post_during_restart(site, "hub", "entry", query)
    for connection in connections:
        assert_carries(*connection)


def test_an_outbound_only_node_that_leaves_hears_that_its_relay_is_back(new_cluster, stack):
    site = TcpMesh(new_cluster, stack, is_relayed=True)
    site.register("provider", "web", serve_http(stack, lambda request: request.respond(204)), "http")
    site.apply(ACCESS.replace('"db/*"', '"db/*", "web/*"'))
    port = free_ports(1)[0]
    listeners = [{"listen": port, "service": "web", "protocol": "http"}]
    site.configure("entry", outbound_only=True, advertise_addresses=[], listeners=listeners)
    site.restart("entry")
    entry = site.nodes["entry"]
    wait_for(lambda: entry.ready() and "web" in site.p2pctl("entry", "services", "list"), "the service")
    with ThreadPoolExecutor() as pool, closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as client:
        with site.away("hub"):
            restart = pool.submit(site.restart, "entry")
            entry.await_output('member=entry from="alive" to="left"')
            client.request("POST", "/")
        assert client.getresponse().status == 204
        restart.result()


@pytest.mark.parametrize("is_rollback", [False, True])
def test_a_connection_that_waits_for_its_relay_goes_to_the_next_process(new_cluster, stack, request, is_rollback):
    binary = request.getfixturevalue("released_binaries") / "p2p-node" if is_rollback else None
    site = TcpMesh(new_cluster, stack, is_relayed=True, shutdown_grace="4s")
    attached = site.connect()
    with site.away("hub"):
        waiting = stack.enter_context(socket.create_connection(("127.0.0.1", site.port), TIMEOUT))
        waiting.sendall(b"line")
        with site.away("entry", binary):
            pass
    assert_carries(*attached)
    wait_for(lambda: read(stack.enter_context(site.server.accept()[0]), 4) == b"line", "the line arrives")
    assert site.nodes["entry"].metric(RESETS) == 0


def test_a_relay_does_not_wait_for_the_gossip_of_nodes_that_hear_late_of_its_stop(new_cluster, stack):
    mesh = Mesh(new_cluster("entry", *"abcdef"))
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    port = free_ports(1)[0]
    listener = {"listen": port, "service": "api", "protocol": "http"}
    service = {"name": "api", "protocol": "http", "upstream": f"http://127.0.0.1:{server.getsockname()[1]}"}
    relay = mesh.start("entry", {"listeners": [listener], "services": [service | {"health": "tcp"}]})
    mesh.allow("api", ["entry"], "--providers=entry")
    nodes = [mesh.cluster.start(name, settings=OUTBOUND_ONLY) for name in "abcdef"]
    wait_for(lambda: relay.metric("p2p_relay_tunnels") >= 15, "tunnels between all", interval=0.5)
    # A pending request keeps the relay in its first step, until half of the nodes are frozen.
    with closing(HTTPConnection("127.0.0.1", port)) as client:
        client.request("POST", "/")
        wait_for(lambda: relay.metric("p2p_upstream_calls_in_flight", '{service="api"}'), "the request", interval=0.2)
        relay.child.terminate()
        # Meanwhile the relay queries the nodes for their calls.
        with pytest.raises(subprocess.TimeoutExpired):
            relay.child.wait(3)
        for node in nodes[::2]:
            node.child.send_signal(signal.SIGSTOP)
    for node in nodes[1::2]:
        node.await_output('to="left"')
    for node in nodes[::2]:
        node.child.send_signal(signal.SIGCONT)
    assert relay.child.wait(30) == 0
    assert "did not finish" not in Path(relay.log).read_text()
