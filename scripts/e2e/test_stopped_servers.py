"""A server whose port is closed: its clients are refused, and reach it as soon as it is back."""

import socket
from contextlib import suppress
from pathlib import Path

import pytest

from harness.process import TIMEOUT, free_ports, run, wait_for

from .support.node_pair import start_pair

SERVER_PORT = 50_000


def is_refused(port):
    with suppress(ConnectionResetError), socket.create_connection(("127.0.0.1", port), TIMEOUT) as client:
        client.recv(1)
        return False
    return True


def offer_closed_port(pair):
    """Returns the ports of a server that has stopped, and of its listener."""
    port = free_ports(1)[0]
    with socket.create_server(("127.0.0.1", port)):
        listener = pair.offer("db", port, "tcp", "--health-interval=1s")
    pair.awaits("db", "not_serving")
    return port, listener


@pytest.mark.smoke
@pytest.mark.parametrize("is_local", [False, True])
def test_a_tcp_server_is_reached_as_soon_as_its_port_is_open(pair, is_local):
    if is_local:
        pair.provider = pair.entry
    port, listener = offer_closed_port(pair)
    for _ in range(3):
        with socket.create_server(("127.0.0.1", port)) as server:
            server.settimeout(TIMEOUT)
            with socket.create_connection(("127.0.0.1", listener), TIMEOUT) as client, server.accept()[0] as accepted:
                accepted.sendall(b"!")
                assert client.recv(1) == b"!"
        pair.awaits("db", "not_serving")


def test_a_port_that_stays_closed_is_no_provider(pair):
    _, listener = offer_closed_port(pair)
    assert all(is_refused(listener) for _ in range(20))
    assert pair.entry.metric("p2p_request_faults_total", '{reason="NO_PROVIDER"}') == 20
    assert all("ejected" not in Path(node.log).read_text() for node in (pair.entry, pair.provider))


def test_a_disabled_instance_is_not_tried(pair):
    port, listener = offer_closed_port(pair)
    pair.services("disable", "db", "--yes")
    with socket.create_server(("127.0.0.1", port)):
        assert is_refused(listener)


@pytest.mark.namespaces
@pytest.mark.parametrize("protocol", ["tcp", "http"])
def test_a_node_does_not_connect_to_itself_at_the_port_of_a_stopped_server(new_cluster, protocol):
    def attempts():
        return int(run("nstat", "-asz", "TcpActiveOpens").split()[2])

    pair = start_pair(new_cluster("entry", "provider"))
    with socket.create_server(("127.0.0.1", SERVER_PORT)):
        listener = pair.offer("db", SERVER_PORT, protocol, "--health=tcp", "--health-interval=100ms")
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
