"""Calls wait for a service's only server while it is drained, down or busy (`queue_timeout`)."""

import os
import signal
import socket
import sys
import threading
import time
from pathlib import Path

import grpc
import psycopg
import pytest

from harness import servers
from harness.process import TIMEOUT, free_ports, is_open, wait_for

from .support.findings import stats
from .support.node_pair import start_pair
from .support.server import Gate, serve_http
from .support.web_client import post

QUEUED = {"methods": ["*"], "queue_timeout": "60s"}
# Appends each request's size to a file, so that a test sees what has reached the server, and how often.
WEB = """
def app(request, respond):
    size = len(request["wsgi.input"].read())
    if request["REQUEST_METHOD"] != "HEAD":
        with open("served", "a") as served:
            print(size, file=served)
    respond("204 No Content", [])
    return []
"""
PRICES = """
import signal, sys, grpc
from concurrent.futures import ThreadPoolExecutor
from grpc_reflection.v1alpha import reflection
from google.protobuf import descriptor_pb2, descriptor_pool
file = descriptor_pb2.FileDescriptorProto(name="shop.proto", package="shop", syntax="proto3")
file.message_type.add(name="Empty")
file.service.add(name="Prices").method.add(name="Ask", input_type=".shop.Empty", output_type=".shop.Empty")
descriptor_pool.Default().Add(file)
ask = grpc.unary_unary_rpc_method_handler(lambda message, _: message)
server = grpc.server(ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("shop.Prices", {"Ask": ask})])
reflection.enable_server_reflection(["shop.Prices"], server)
server.add_insecure_port("127.0.0.1:" + sys.argv[1])
signal.signal(signal.SIGTERM, lambda *_: server.stop(1))
server.start()
server.wait_for_termination()
"""


class ServerProcess:
    """A process that can be stopped and started again on its port."""

    def __init__(self, pair, stack, name, command, stop_signal=signal.SIGTERM):
        self.cluster, self.name, self.stop_signal = pair.cluster, name, stop_signal
        (self.port,) = free_ports(1)
        self.command = [str(argument).replace("PORT", str(self.port)) for argument in command]
        stack.callback(self.stop)
        self.start()

    def start(self):
        self.process = self.cluster.run(self.name, self.command)
        wait_for(self.is_ready, f"{self.name} is ready")

    def is_ready(self):
        return self.process.alive() and is_open(self.port)

    def stop(self):
        self.process.stop(self.stop_signal)


class Database(ServerProcess):
    def is_ready(self):
        """PostgreSQL opens its port before it takes clients, so `systemctl restart` waits for this, too."""
        try:
            return self.process.alive() and query(self.port)
        except psycopg.OperationalError:
            return False


def gunicorn(pair, stack):
    Path("web.py").write_text(WEB)
    command = [sys.executable, "-m", "gunicorn", "--bind=127.0.0.1:PORT", "--no-control-socket", "web:app"]
    server = ServerProcess(pair, stack, "web", command)
    return server, pair.offer("web", server.port, "http")


def grpc_server(pair, stack):
    server = ServerProcess(pair, stack, "shop.Prices", [sys.executable, "-c", PRICES, "PORT"])
    channel = stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{pair.offer(server.name, server.port, 'grpc')}"))
    return server, channel.unary_unary("/shop.Prices/Ask")


def postgresql(pair, stack):
    server = Database(pair, stack, "db", servers.create_postgresql(pair.cluster, "PORT"), signal.SIGINT)
    return server, pair.offer("db", server.port)


def query(port):
    with psycopg.connect(host="127.0.0.1", port=port, user="shop", dbname="postgres") as connection:
        return connection.execute("select 1").fetchone() == (1,)


def await_queued(node, count):
    wait_for(lambda: node.metric("p2p_calls_queued") == count, f"{count} calls wait", interval=0.2)


def test_ten_deploys_of_each_only_server_fail_no_call(pair, stack, pool):
    (web, web_port), (db, db_port), (prices, call_prices) = (
        start(pair, stack) for start in (gunicorn, postgresql, grpc_server)
    )
    pair.route(QUEUED)
    done = threading.Event()
    stack.callback(done.set)

    def load(call):
        count = 0
        while not done.wait(0.05):
            assert call()
            count += 1
        return count

    def deploy(server):
        for _ in range(10):
            pair.services("drain", server.name)
            server.stop()
            server.start()
            pair.services("enable", server.name, "--wait=20s")

    calls = [lambda: post(web_port) == 204, lambda: query(db_port), lambda: call_prices(b"", timeout=60) == b""]
    clients = [pool.submit(load, call) for call in calls * 2]
    list(pool.map(deploy, [web, db, prices]))
    done.set()
    counts = [client.result() for client in clients]
    assert min(counts) >= 10
    assert len(Path("served").read_text().split()) == counts[0] + counts[3]


@pytest.mark.smoke
@pytest.mark.parametrize("health", ["tcp", "none"])
def test_a_request_waits_for_a_server_that_was_not_drained(pair, stack, pool, health):
    """Without checks, the entry node never hears that the server is gone, and sends the request until it is taken."""
    web, port = gunicorn(pair, stack)
    pair.register("web", web.port, "http", f"--health={health}")
    pair.route(QUEUED)
    web.stop()
    sizes = [0, 4, 30_000]
    requests = [pool.submit(post, port, size) for size in sizes]
    await_queued(pair.entry, 3)
    web.start()
    assert [request.result() for request in requests] == [204] * 3
    assert sorted(map(int, Path("served").read_text().split())) == sizes


def test_a_wait_ends_with_its_timeout_a_disabled_service_or_lost_access(pair, stack, pool):
    _, port = gunicorn(pair, stack)
    pair.services("drain", "web")
    pair.route(QUEUED | {"queue_timeout": "1s"})
    began = time.monotonic()
    assert post(port) == 503 and time.monotonic() - began >= 1

    pair.route(QUEUED | {"queue_timeout": "1h"})
    request = pool.submit(post, port)
    await_queued(pair.entry, 1)
    pair.services("disable", "web", "--yes")
    assert (request.result(), post(port)) == (503, 503)

    pair.services("drain", "web")
    request = pool.submit(post, port)
    await_queued(pair.entry, 1)
    pair.cluster.p2pctl("policy", "disallow", "web", "--workload=app")
    assert request.result() == 403
    pair.services("enable", "web")
    assert not Path("served").exists()


def test_a_request_whose_client_closes_at_once_does_not_wait(pair, stack):
    _, port = gunicorn(pair, stack)
    pair.route(QUEUED)
    pair.services("drain", "web")
    pair.awaits("web", "draining")
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as client:
        client.sendall(b"POST / HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\n\r\n7")
        client.shutdown(socket.SHUT_WR)
        pair.services("enable", "web")
        assert client.recv(1) == b""
    assert post(port) == 204
    assert Path("served").read_text().split() == ["4"]


def test_a_stopping_entry_node_refuses_and_logs_the_calls_that_still_wait(new_cluster, stack, pool):
    pair = start_pair(new_cluster("entry", "provider", shutdown_grace="1s"))
    web, port = gunicorn(pair, stack)
    tcp_port = pair.offer("raw", web.port)
    pair.route(QUEUED)
    for name in "web", "raw":
        pair.services("drain", name, "--wait=0")
        pair.awaits(name, "draining")
    request = pool.submit(post, port)
    stack.enter_context(socket.create_connection(("127.0.0.1", tcp_port))).sendall(b"a line\n")
    await_queued(pair.entry, 2)
    pair.entry.stop()
    assert request.result() == 503
    assert "no instance has taken the call of raw/Connect" in Path(pair.entry.log).read_text()


def test_a_full_queue_leaves_the_client_capacity_for_other_services(new_cluster, stack, pool):
    pair = start_pair(new_cluster("entry", "provider", calls_max=16, calls_per_client_max=4))
    web, port = gunicorn(pair, stack)
    other = pair.offer("other", web.port, "http")
    pair.route(QUEUED)
    pair.services("drain", "web")
    requests = [pool.submit(post, port, 1 << 20) for _ in range(4)]
    await_queued(pair.entry, 4)
    assert (post(port), post(other)) == (503, 204)
    assert pair.entry.metric("p2p_calls_refused_total", '{limit="queue"}') == 1
    pair.services("enable", "web")
    assert [request.result() for request in requests] == [204] * 4
    await_queued(pair.entry, 0)


def test_large_waiting_calls_stay_within_the_budget_and_block_no_other_on_their_channel(new_cluster, stack):
    budget = 32 << 20
    pair = start_pair(new_cluster("entry", "provider", buffer_max_bytes=budget))
    prices, call_prices = grpc_server(pair, stack)
    pair.services("register", prices.name, f"--upstream=http://127.0.0.1:{prices.port}", "--namespace=other")
    pair.cluster.p2pctl("policy", "allow", f"other.{prices.name}", "--workload=app", "--providers=provider")
    pair.route(QUEUED)
    pair.services("drain", prices.name)
    calls = [call_prices.future(bytes(1 << 20), timeout=120) for _ in range(100)]
    await_queued(pair.entry, len(calls))
    assert call_prices(b"", timeout=TIMEOUT, metadata=[("p2p-namespace", "other")]) == b""
    assert 0 < pair.entry.metric("p2p_buffered_bytes") <= budget
    pair.services("enable", prices.name)
    assert [len(call.result()) for call in calls] == [1 << 20] * len(calls)


def test_calls_wait_for_a_host_whose_node_starts_before_its_servers(pair, stack, pool):
    (web, port), (prices, call_prices) = gunicorn(pair, stack), grpc_server(pair, stack)
    pair.route(QUEUED)
    web.stop()
    prices.stop()
    pair.provider = pair.restart(pair.provider, signal.SIGKILL)
    pair.awaits("shop.Prices", "not_serving")
    request, call = pool.submit(post, port), call_prices.future(b"", timeout=60)
    await_queued(pair.entry, 2)
    web.start()
    prices.start()
    assert (request.result(), call.result()) == (204, b"")


class BusyService(Gate):
    """The HTTP service `web` with two slots. It records each request's size, and responds once the test lets it."""

    def __init__(self, pair, stack):
        super().__init__(stack)
        self.port = pair.offer("web", serve_http(stack, self.on_request), "http", "--max-concurrent=2")
        pair.cluster.p2pctl("policy", "allow", "web", "--workload=near", f"--user={os.geteuid()}", "--nodes=provider")
        pair.route(QUEUED)

    def on_request(self, request):
        self.hold(len(request.body))
        request.respond(400 if "p2p-queued" in request.headers else 204)

    def received(self, count):
        return [self.next() for _ in range(count)]


def test_a_backlog_waits_for_a_busy_server_at_every_entry_node(pair, stack, pool):
    web = BusyService(pair, stack)
    other_entry = pair.reversed().listen("web")
    pair.services("drain", "web")
    sizes = [4, 200_000, 3_000_000] * 3
    requests = [pool.submit(post, web.port, size) for size in sizes]
    await_queued(pair.entry, 9)
    pair.services("enable", "web")
    first = web.received(2)
    requests += [pool.submit(post, port, 200_001) for port in (web.port, other_entry)]
    await_queued(pair.entry, 8)
    await_queued(pair.provider, 1)
    assert "overloaded" not in str(stats(pair))
    web.let_pass(11)
    assert [request.result() for request in requests] == [204] * 11
    assert sorted(first + web.received(9)) == sorted(sizes + [200_001] * 2)


def test_a_call_waits_for_a_busy_server_without_a_finding(pair, stack, pool):
    web = BusyService(pair, stack)
    requests = [pool.submit(post, web.port) for _ in range(2)]
    web.received(2)
    requests.append(pool.submit(post, web.port))
    await_queued(pair.entry, 1)
    assert "overloaded" not in str(stats(pair))
    web.let_pass(3)
    assert [request.result() for request in requests] == [204] * 3


def test_a_busy_server_without_a_queue_timeout_sheds_its_load(pair, stack, pool):
    web = BusyService(pair, stack)
    pair.route()
    requests = [pool.submit(post, web.port) for _ in range(2)]
    web.received(2)
    assert pool.submit(post, web.port).result(TIMEOUT / 2) == 503
    assert "overloaded" in str(stats(pair))
    web.let_pass(2)
    assert [request.result() for request in requests] == [204] * 2


@pytest.mark.heavy
def test_a_line_that_does_not_empty_for_a_minute_is_a_finding(pair, stack, pool):
    web = BusyService(pair, stack)
    requests = [pool.submit(post, web.port) for _ in range(6)]
    # One call ends, and another comes, every five seconds.
    began = time.monotonic()
    while "overloaded" not in str(stats(pair)):
        assert time.monotonic() - began < 90
        requests.append(pool.submit(post, web.port))
        web.let_pass()
        time.sleep(5)
    assert time.monotonic() - began >= 60 and "have been waiting at entry" in str(stats(pair))
    web.let_pass(6)
    assert {request.result() for request in requests} == {204}
    assert "overloaded" not in str(stats(pair))


def test_requests_whose_clients_give_up_are_a_finding_instead_of_being_sent(pair, stack):
    web = BusyService(pair, stack)
    pair.services("drain", "web")
    for length, sent in (0, 0), (60_000, 60_000), (1 << 20, 1 << 20), (1 << 20, 500_000):
        with socket.create_connection(("127.0.0.1", web.port), TIMEOUT) as client:
            client.sendall(b"POST / HTTP/1.1\r\nhost: localhost\r\ncontent-length: %d\r\n\r\n" % length + bytes(sent))
            await_queued(pair.entry, 1)
            client.settimeout(0.1)
            with pytest.raises(TimeoutError):
                client.recv(1)
        await_queued(pair.entry, 0)
    wait_for(lambda: any(row["failed"] == 4 for row in stats(pair)["rows"]), "four failures", interval=0.5)
    assert not [row for row in stats(pair)["rows"] if row["name"] == "provider" and row["calls"]]
    labels = '{kind="service_failing",service="web"}'
    wait_for(lambda: pair.entry.metrics().get(f"p2p_findings{labels}"), "a finding", 2 * TIMEOUT, 1)
    pair.services("enable", "web")
    web.let_pass()
    assert post(web.port) == 204 and web.received(1) == [4] and web.arrivals.empty()
