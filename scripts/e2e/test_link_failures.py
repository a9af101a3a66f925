"""A dead link between two nodes strands no client. Each test has a firewall in its own network."""

import queue
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from harness import namespaces
from harness.nodes import await_alive
from harness.process import TIMEOUT, run, wait_for

from .support.firewall import NEW, drop, repair
from .support.mesh import OUTBOUND_ONLY, Mesh
from .support.node_pair import Pair, start_pair
from .support.server import serve_tcp

pytestmark = pytest.mark.namespaces


def ports_to_provider(pair):
    """The local ports of the entry node's connections to the provider, as a set for nft."""
    sockets = run("ss", "-Htnp", "state", "established", f"dport = :{pair.provider.port}").splitlines()
    ports = [line.split()[2].rpartition(":")[2] for line in sockets if f"pid={pair.entry.pid}," in line]
    return "{ " + ", ".join(ports) + " }"


class Feed:
    """A TCP server that sends its `name` again and again, and records what it gets, and when a connection ends."""

    def __init__(self, stack, name):
        self.received, self.ended = queue.SimpleQueue(), queue.SimpleQueue()
        self.name = name
        self.port = serve_tcp(stack, self.send)

    def send(self, connection):
        if request := connection.recv(99):
            self.received.put(request)
            try:
                while True:
                    connection.sendall(self.name)
                    time.sleep(0.5)
            finally:
                self.ended.put(request)


def connect(stack, port, request):
    client = stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT))
    client.sendall(request)
    return client


@pytest.mark.smoke
def test_a_new_connection_moves_from_a_vanished_provider_to_another(new_cluster, stack):
    pair = start_pair(new_cluster("entry", "provider", "other"))
    lost, surviving = Feed(stack, b"l"), Feed(stack, b"k")
    port = pair.offer("db", lost.port)
    pair.cluster.p2pctl("policy", "allow", "db", "--providers=other")
    pair.mesh.start("other")
    pair.mesh.register("other", "db", surviving.port)
    wait_for(lambda: {connect(stack, port, b"early").recv(1) for _ in range(4)} == {b"l", b"k"}, "both serve")
    drop(f"tcp dport {pair.provider.port}")
    clients = [connect(stack, port, b"%d" % number) for number in range(4)]
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(lambda client: client.recv(1), clients)) == [b"k"] * 4
    repair()
    assert {lost.received.get() for _ in range(lost.received.qsize())} == {b"early"}


def test_a_new_connection_survives_pooled_ones_that_have_died_unnoticed(new_cluster, stack):
    pair = start_pair(new_cluster("entry", "provider"))
    feed = Feed(stack, b"x")
    port = pair.offer("db", feed.port)
    with connect(stack, port, b"old") as first, connect(stack, port, b"old") as second:
        assert first.recv(1) and second.recv(1)
    assert [feed.ended.get(timeout=TIMEOUT) for _ in range(2)] == [b"old", b"old"]
    drop(f"tcp sport {ports_to_provider(pair)}", verdict="reject with tcp reset")
    assert connect(stack, port, b"new").recv(1)
    assert [feed.received.get() for _ in range(feed.received.qsize())] == [b"old", b"old", b"new"]


def test_a_post_survives_an_outage_although_a_relay_takes_over(hosts):
    relay, server, client = hosts("c-1", "api-1", "web-1")
    server.start("server", f"{sys.executable} -um http.server --bind 127.0.0.1 8080", "root", ready="Serving")
    server.run("p2pctl services register api --protocol http --upstream http://127.0.0.1:8080")
    relay.run("p2pctl policy allow api --workload shop --user shop --nodes web-1 --providers api-1 --listen 18080")

    def has_reached_server():
        # The server implements no POST, and says so.
        return "Unsupported method" in client.attempt("curl -sX POST http://127.0.0.1:18080", "shop").stdout

    wait_for(has_reached_server, "the listener works", interval=0.2)
    namespaces.drop(client.name, "cut", f"ip saddr {server.address}")
    namespaces.drop(server.name, "cut", f"ip saddr {client.address}")
    with ThreadPoolExecutor() as pool:
        caught = pool.submit(has_reached_server)
        # After an outage of 13 to 15 s, TCP's next retransmission comes at 26 s.
        time.sleep(14)
        assert "using a relay" in client.processes["node"].output() and not caught.done()
        for host in client, server:
            namespaces.on(host.name, "nft delete table ip cut")
        assert caught.result()


def test_both_ends_of_a_forgotten_connection_are_reset(new_cluster, stack):
    mesh = Mesh(new_cluster("server", "laptop"))
    # The provider is also the relay of the entry node.
    server = mesh.start("server")
    pair = Pair(mesh, entry=mesh.start("laptop", OUTBOUND_ONLY), provider=server)
    feed = Feed(stack, b"x")
    port = pair.offer("db", feed.port)
    old = connect(stack, port, b"old")
    assert old.recv(1)
    ports = ports_to_provider(pair)
    drop(f"tcp sport {ports}", f"tcp dport {ports}")
    # The keepalive alone takes 75 s at one end, and twice that at the other.
    deadline = time.monotonic() + 45
    old.settimeout(45)
    with pytest.raises(ConnectionResetError):
        while old.recv(99):
            pass
    assert feed.ended.get(timeout=max(deadline - time.monotonic(), 1)) == b"old"
    assert connect(stack, port, b"new").recv(1)


def test_an_old_connection_of_a_relay_hides_no_closed_port(new_cluster, stack):
    def echo_provider(at):
        pair.mesh.p2pctl(at, "rpc", "call", "p2p.v1.SystemService/Echo", "{}", "--node=provider")

    # Without call threads, the relay's one connection to the provider serves every tunnel for calls.
    pair = start_pair(new_cluster("entry", "provider", "relay", call_threads=0))
    relay = pair.mesh.start("relay")
    feed = Feed(stack, b"x")
    port = pair.offer("db", feed.port)
    old = connect(stack, port, b"old")
    assert old.recv(1)
    await_alive([pair.entry, pair.provider, relay])
    echo_provider(at="relay")
    ports = ports_to_provider(pair)
    drop(f"tcp sport {ports}", f"tcp dport {ports}", f"tcp dport {pair.provider.port} {NEW}")
    # The keepalive alone takes 75 s at one end, and twice that at the other.
    deadline = time.monotonic() + 65
    connect(stack, port, b"new")
    status = partial(pair.cluster.attempt, "cluster", "status")
    wait_for(lambda: "entry cannot connect to it" in status().stdout, "the finding", 45, 1)
    echo_provider(at="entry")
    old.settimeout(deadline - time.monotonic())
    with pytest.raises(ConnectionResetError):
        while old.recv(99):
            pass
    assert feed.ended.get(timeout=max(deadline - time.monotonic(), 1)) == b"old"
