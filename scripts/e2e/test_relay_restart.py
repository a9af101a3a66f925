"""Behind NAT, a restart is as quiet as on a LAN."""

import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from harness.process import free_ports, wait_for

from .support.server import serve_http
from .support.tcp_mesh import ACCESS, TIMEOUT, TcpMesh, assert_carries, assert_reset, read, stalled

RESETS = "p2p_tcp_restart_resets_total"


def post_during_restart(site, front, back, work):
    """Restarts `front` with a POST to `back`, whose server does its `work` once `front` has stopped accepting."""

    def is_closed():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", site.nodes[front].port)) != 0

    def take_order(request):
        wait_for(is_closed, "the cut-over")
        work()
        request.respond(204)

    site.register(back, "web", serve_http(site.stack, take_order), "http")
    site.apply(ACCESS.replace('"db/*"', '"db/*", "web/*"'))
    wait_for(lambda: "web" in site.p2pctl(front, "services", "list"), "the service")
    port = site.listen(front, "web")
    with ThreadPoolExecutor() as pool, closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as client:
        restart = pool.submit(site.restart, front)
        wait_for(lambda: site.nodes[back].states()[front] == "left", "the leave")
        client.request("POST", "/")
        assert client.getresponse().status == 204
        restart.result()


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


def test_a_slow_reader_detaches_once_while_a_restart_waits(new_cluster, stack):
    site = TcpMesh(new_cluster, stack, access_log="access.log")
    transfers = [stalled(site, is_upload) for is_upload in (True, False)]
    post_during_restart(site, "entry", "provider", lambda: threading.Event().wait(3))
    assert Path("access.log").read_text().count("DETACHED") == len(transfers)
    for transfer in transfers:
        transfer.finish()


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


@pytest.mark.parametrize("cause", ["did not detach in time", "listener has changed"])
def test_what_a_restart_resets_is_counted_and_logged_once(new_cluster, stack, cause):
    site = TcpMesh(new_cluster, stack)
    client, _ = site.connect()
    if "listener" in cause:
        site.configure("entry", listeners=[])
    else:
        site.nodes["provider"].child.send_signal(signal.SIGSTOP)
    site.restart("entry")
    assert_reset(client)
    wait_for(lambda: site.nodes["entry"].metric(RESETS) == 1, "the count", pause=1)
    # Either process may be the one that logs it.
    assert cause in Path(site.nodes["entry"].log).read_text()
    assert len([line for line in site.complaints() if "resets TCP" in line or "connection has failed" in line]) == 1
