"""Calls that wait for instances at their `max_concurrent` are served in order, wherever they have entered."""

import http.client
import queue
import signal
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from harness.process import TIMEOUT, free_ports, is_open, wait_for

from .support.long_link import long_link_to
from .support.mesh import Mesh
from .support.server import Gate, serve_grpc, serve_http, serve_tcp

SERVICE = "shop.Work"
SCHEMA = 'syntax = "proto3"; package shop; message M {} service Work { rpc Do(M) returns (M); }'


class Instance(Gate):
    """A server for `protocol`. It records the name in each request, and responds once the test lets it."""

    def __init__(self, stack, protocol, status):
        super().__init__(stack)
        self.status = status
        # For each TCP client that has sent nothing, the number of names that the test has not taken by then.
        self.silent = queue.Queue()
        if protocol == "grpc":
            self.port = serve_grpc(stack, {f"{SERVICE}/Do": self.on_call})
        elif protocol == "http":
            self.port = serve_http(stack, self.on_request)
        else:
            self.port = serve_tcp(stack, self.on_connection)

    def on_call(self, name, _context):
        self.hold(name.decode())
        return b"done"

    def on_request(self, request):
        self.hold(request.path.removeprefix("/"))
        request.respond(self.status)

    def on_connection(self, connection):
        with connection.makefile("rb") as lines:
            name = lines.readline().strip()
        if name:
            self.hold(name.decode())
            connection.sendall(b"done")
        else:
            self.silent.put(self.arrivals.qsize())


class QueueMesh(Mesh):
    """Nodes that each have a listener for the service, whose route has a queue. `far` is behind a long link."""

    def __init__(self, new_cluster, stack, protocol, names, binaries=None, far=None):
        super().__init__(new_cluster(*names, rate_limit_metrics_requests=0))
        self.stack, self.protocol = stack, protocol
        self.ports = dict(zip(names, free_ports(len(names)), strict=True))
        for name, port in self.ports.items():
            listener = {"listen": port}
            if protocol != "grpc":
                listener |= {"service": SERVICE, "protocol": protocol}
            settings = {"listeners": [listener]}
            [own_port] = free_ports(1)
            if name == far:
                settings["advertise_addresses"] = [f"127.0.0.1:{long_link_to(stack, own_port)}"]
            self.start(name, settings, (binaries or {}).get(name), own_port)
        self.pool = ThreadPoolExecutor(200)
        stack.callback(self.pool.shutdown, wait=False)
        self.offered = 0

    def offer(self, host, *flags, status=204):
        """Adds an instance that takes one call at a time."""
        server = Instance(self.stack, self.protocol, status)
        if self.protocol == "grpc":
            Path("work.proto").write_text(SCHEMA)
            flags = "--proto=work.proto", *flags
        self.register(host, SERVICE, server.port, self.protocol, "--max-concurrent=1", *flags)
        self.offered += 1
        return server

    def open(self, callers=None, **route):
        """Admits the callers, by default at all nodes. Keywords are keys of the route."""
        self.allow(SERVICE, callers or self.nodes, f"--providers={','.join(self.nodes)}")
        self.route({"methods": [f"{SERVICE}/*"], "queue_timeout": "60s"} | route)
        for name in self.nodes:
            self.await_instances(name, SERVICE, self.offered)

    def call(self, entry, name):
        """Returns a future of whether the call has succeeded."""
        return self.pool.submit(getattr(self, f"call_{self.protocol}"), self.ports[entry], name)

    def call_grpc(self, port, name):
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            return channel.unary_unary(f"/{SERVICE}/Do")(name.encode(), timeout=2 * TIMEOUT) == b"done"

    def call_http(self, port, name, body=None):
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=2 * TIMEOUT)) as connection:
            connection.request("POST", f"/{name}", body)
            return connection.getresponse().status == 204

    def call_tcp(self, port, name):
        with socket.create_connection(("127.0.0.1", port), 2 * TIMEOUT) as connection:
            connection.sendall(f"{name}\n".encode())
            return connection.recv(4) == b"done"

    def queued(self):
        return sum(node.metric("p2p_calls_queued") for node in self.nodes.values())

    def await_queued(self, count):
        wait_for(lambda: self.queued() == count, f"{count} calls wait", interval=0.02)

    def line_up(self, entries):
        """Lets a call wait at each of `entries`, one after the other. Its name is its number."""
        calls = []
        for number, entry in enumerate(entries):
            calls.append(self.call(entry, str(number)))
            self.await_queued(number + 1)
        return calls


def failures(node):
    counted = 'code="RESOURCE_EXHAUSTED"', 'reason="busy"', 'reason="PROVIDER_BUSY"'
    return {name for name, value in node.metrics().items() if value and any(label in name for label in counted)}


@pytest.mark.smoke
@pytest.mark.parametrize("protocol", ["grpc", "http", "tcp"])
def test_a_busy_node_does_not_starve_the_others(new_cluster, stack, protocol):
    site = QueueMesh(new_cluster, stack, protocol, ["a", "b", "w"])
    server = site.offer("w")
    site.open()
    calls = [site.call("w", "first")]
    assert server.next() == "first"
    calls += site.line_up("ab")
    calls += [site.call("w", "later") for _ in range(20)]
    site.await_queued(22)
    # A call can be overtaken in the moment in which it renews its ticket, so slots become free at different moments.
    served = set()
    while not {"0", "1"} <= served:
        assert site.queued() > 14
        time.sleep(0.1)
        server.let_pass()
        served.add(server.next())
    server.open()
    assert all(call.result() for call in calls)
    assert not any(failures(node) for node in site.nodes.values())


def test_a_backlog_beyond_the_tickets_is_served_by_all_instances(new_cluster, stack):
    site = QueueMesh(new_cluster, stack, "http", ["a", "w", "x"])
    servers = [site.offer("w"), site.offer("x")]
    site.open()
    calls = [site.call("a", str(number)) for number in range(150)]
    site.await_queued(148)
    servers[1].open()
    wait_for(lambda: servers[1].arrivals.qsize() == 149, "no call stays behind the long one")
    servers[0].open()
    assert all(call.result() for call in calls)


def test_a_call_waits_for_the_healthy_instance_instead_of_an_ejected_one(new_cluster, stack):
    site = QueueMesh(new_cluster, stack, "http", ["a", "w", "x"])
    healthy, broken = site.offer("w"), site.offer("x", status=500)
    broken.open()
    site.open()
    calls = []

    def pending():
        return sum(not call.done() for call in calls)

    # An instance is ejected only if another succeeds between its errors. From then on, calls pile up.
    while pending() < 10:
        assert len(calls) < 100, "the ejected instance gets the calls"
        for _ in range(3):
            calls.append(site.call("a", "call"))
            wait_for(lambda: pending() == healthy.arrivals.qsize() + site.queued(), "each call has ended or waits")
        if healthy.arrivals.qsize():
            healthy.next()
            healthy.let_pass()
    assert site.instances("a", SERVICE)[1]["ejection"]
    waiting = [call for call in calls if not call.done()]
    healthy.open()
    assert all(call.result() for call in waiting)


def test_a_waiting_call_keeps_to_the_subsets_of_its_route(new_cluster, stack):
    site = QueueMesh(new_cluster, stack, "http", ["a", "w"])
    blue, green = (site.offer("w", f"--instance={color}", f"--label=color={color}") for color in ("blue", "green"))
    site.open(split=[{"labels": {"color": "blue"}, "weight": 1}, {"labels": {"color": "green"}, "weight": 0}])
    calls = [site.call("a", "first")]
    blue.next()
    calls += site.line_up("awa")
    blue.open()
    assert all(call.result() for call in calls) and green.arrivals.empty()


def test_no_waiting_call_is_sent_to_a_provider_that_has_vanished(new_cluster, stack):
    site = QueueMesh(new_cluster, stack, "http", ["a", "w", "x"])
    servers = [site.offer("w"), site.offer("x")]
    site.open()
    site.call("a", "first"), site.call("a", "second")
    for server in servers:
        server.next()
    calls = site.line_up("a" * 12)
    site.nodes["x"].child.send_signal(signal.SIGSTOP)
    stack.callback(site.nodes["x"].child.kill)
    wait_for(lambda: site.nodes["a"].states()["x"] != "alive", "the tickets of all calls have ended", interval=0.2)
    servers[0].open()
    assert all(call.result() for call in calls)


def test_a_call_fails_as_busy_although_another_provider_is_unreachable(new_cluster, stack):
    site = QueueMesh(new_cluster, stack, "grpc", ["a", "w", "x"])
    server, _ = site.offer("w"), site.offer("x")
    site.open(queue_timeout="1s")
    first = site.call("w", "first")
    server.next()
    site.nodes["x"].stop(signal.SIGKILL)
    # This call may still be sent over a connection to x.
    site.call("a", "unlucky").exception()
    calls = [site.call("a", "late") for _ in range(5)]
    assert {call.exception().code() for call in calls} == {grpc.StatusCode.RESOURCE_EXHAUSTED}
    assert not any("p2p-tickets" in dict(call.exception().trailing_metadata()) for call in calls)
    assert failures(site.nodes["a"]) and not failures(site.nodes["w"])
    server.open()
    assert first.result()


def test_a_ticket_needs_the_rights_of_its_call_and_an_unused_slot_comes_back(new_cluster, stack):
    site = QueueMesh(new_cluster, stack, "grpc", ["a", "w", "x"])
    site.offer("w").open()
    site.open(callers=["a"])

    def present(node, workload_of):
        files = site.cluster.certificate("ca"), site.cluster.key(node), site.cluster.certificate(node)
        tls = grpc.ssl_channel_credentials(*(Path(file).read_bytes() for file in files))
        options = [("grpc.ssl_target_name_override", "localhost")]
        channel = stack.enter_context(grpc.secure_channel(site.nodes["w"].address, tls, options))
        fields = {0x0A: f"/{SERVICE}/Do", 0x22: workload_of}
        ticket = b"".join(bytes([tag, len(text)]) + text.encode() for tag, text in fields.items())
        return channel.unary_stream("/p2p.v1.QueueService/AwaitSlot")(ticket, timeout=TIMEOUT)

    workload = "spiffe://bench/workload/app"
    assert list(present("x", "")) == list(present("x", workload)) == [b""]
    reservation = present("a", workload)
    assert next(reservation).startswith(b"\x09")
    assert site.call("a", "behind the reservation").result()
    assert list(reservation) == []


@pytest.mark.parametrize("protocol", ["grpc", "http"])
@pytest.mark.parametrize("entry", ["a", "w"])
def test_a_stopping_node_serves_the_calls_that_wait_for_a_busy_instance(new_cluster, stack, protocol, entry):
    site = QueueMesh(new_cluster, stack, protocol, ["c", "a", "w"])
    server = site.offer("w")
    site.open()
    node = site.nodes[entry]
    first = site.call(entry, "first")
    server.next()
    node.child.send_signal(signal.SIGTERM)
    wait_for(lambda: not node.ready(), "the stop has begun")
    # The first step of the stop waits only for the first call, so these two wait into the last step.
    calls = site.line_up([entry, entry])
    server.let_pass()
    assert first.result()
    wait_for(lambda: not is_open(node.port), "the node has stopped accepting")
    server.open()
    assert all(call.result() for call in calls)


def test_a_large_upload_waits_for_a_busy_instance(new_cluster, stack):
    site = QueueMesh(new_cluster, stack, "http", ["a", "w"], far="w")
    server = site.offer("w")
    site.open()
    first = site.call("a", "first")
    server.next()
    upload = site.pool.submit(site.call_http, site.ports["a"], "upload", bytes(8 << 20))
    wait_for(lambda: upload.done() or site.queued() == 1, "the upload waits")
    server.open()
    assert first.result() and upload.result()


def test_a_busy_instance_asks_an_http_client_to_retry(new_cluster, stack):
    site = QueueMesh(new_cluster, stack, "http", ["a", "w"])
    server = site.offer("w")
    site.open(queue_timeout="100ms")
    site.call("a", "first")
    server.next()
    with closing(http.client.HTTPConnection("127.0.0.1", site.ports["a"], timeout=TIMEOUT)) as connection:
        connection.request("POST", "/second")
        response = connection.getresponse()
    assert (response.status, response.headers["retry-after"]) == (503, "1")


@pytest.mark.parametrize("entry", ["a", "w"])
def test_tcp_clients_that_have_left_without_a_byte_hold_up_no_other(new_cluster, stack, entry):
    site = QueueMesh(new_cluster, stack, "tcp", ["a", "b", "w"])
    server = site.offer("w", "--health=none")
    site.open()
    calls = [site.call("a", "first")]
    server.next()
    clients = [socket.create_connection(("127.0.0.1", site.ports[entry])) for _ in range(20)]
    site.await_queued(20)
    for client in clients[:10]:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    for client in clients:
        client.close()
    site.await_queued(10)
    calls.append(site.call("b", "live"))
    site.await_queued(11)
    server.open()
    assert all(call.result() for call in calls)
    # The closed clients reach the server after the live one, and clients that have reset never do.
    assert [server.silent.get(timeout=TIMEOUT) for _ in range(10)].count(1) >= 5
    assert site.queued() == 0 and server.silent.empty()


@pytest.mark.parametrize("older", ["a", "w"])
def test_no_call_fails_beside_nodes_of_the_latest_release(new_cluster, stack, released_binaries, older):
    site = QueueMesh(new_cluster, stack, "http", ["c", "a", "b", "w", "x"], {older: released_binaries / "p2p-node"})
    servers = [site.offer("w"), site.offer("x")]
    site.open()
    calls = [site.call(entry, "first") for entry in "ab"]
    for server in servers:
        server.next()
    calls += site.line_up("abab")
    for server in servers:
        server.open()
    assert all(call.result() for call in calls)
