"""Calls that wait for a service's only server (`queue_timeout`), and long polls, for which nothing waits."""

import http.client
import json
import os
import queue
import signal
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import grpc
import psycopg
import pytest

import servers
from nodes import PATIENCE, free_ports, wait_for
from proxy_pairs import listens

from .support.node_pair import Pair
from .test_health import serve

QUEUED = {"methods": ["*"], "queue_timeout": "60s"}
# Appends each request's size to a file, so that a test sees what has reached the server, and how often.
WEB = """
def app(request, respond):
    size = len(request["wsgi.input"].read())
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


class Server:
    """A process that can be stopped and started again on its port."""

    def __init__(self, pair, stack, name, command, stop_signal=signal.SIGTERM):
        self.cluster, self.name, self.stop_signal = pair.cluster, name, stop_signal
        (self.port,) = free_ports(1)
        self.command = [str(word).replace("PORT", str(self.port)) for word in command]
        stack.callback(self.stop)
        self.start()

    def start(self):
        self.process = self.cluster.run(self.name, self.command)
        wait_for(self.is_ready, f"{self.name} is ready")

    def is_ready(self):
        return listens(self.process, self.port)

    def stop(self):
        self.process.stop(self.stop_signal)


class Database(Server):
    def is_ready(self):
        """PostgreSQL opens its port before it takes clients, so `systemctl restart` waits for this, too."""
        try:
            return self.process.alive() and query(self.port)
        except psycopg.OperationalError:
            return False


def gunicorn(pair, stack):
    Path("web.py").write_text(WEB)
    command = [sys.executable, "-m", "gunicorn", "--bind=127.0.0.1:PORT", "--no-control-socket", "web:app"]
    server = Server(pair, stack, "web", command)
    return server, pair.offer("web", server.port, "http")


def grpc_server(pair, stack):
    server = Server(pair, stack, "shop.Prices", [sys.executable, "-c", PRICES, "PORT"])
    pair.services("register", server.name, f"--upstream=http://127.0.0.1:{server.port}")
    pair.awaits(server.name, "serving")
    pair.cluster.p2pctl("policy", "allow", server.name, "--workload=app", f"--user={os.geteuid()}", "--nodes=entry")
    channel = stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{pair.listen()}"))
    return server, channel.unary_unary("/shop.Prices/Ask")


def postgresql(pair, stack):
    server = Database(pair, stack, "db", servers.create_postgresql(pair.cluster, "PORT"), signal.SIGINT)
    return server, pair.offer("db", server.port)


def post(port, size=4):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=2 * PATIENCE)
    try:
        connection.request("POST", "/", bytes(size))
        return connection.getresponse().status
    finally:
        connection.close()


def query(port):
    with psycopg.connect(host="127.0.0.1", port=port, user="shop", dbname="postgres") as connection:
        return connection.execute("select 1").fetchone() == (1,)


def await_queued(node, count):
    wait_for(lambda: node.metric("p2p_calls_queued") == count, f"{count} calls wait", pause=0.2)


@pytest.fixture
def pool(stack):
    executor = ThreadPoolExecutor(16)
    stack.callback(executor.shutdown, wait=False)
    return executor


def test_ten_deploys_of_each_only_server_fail_no_call(pair, stack, pool):
    (web, web_port), (db, db_port), (prices, ask) = (it(pair, stack) for it in (gunicorn, postgresql, grpc_server))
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

    calls = [lambda: post(web_port) == 204, lambda: query(db_port), lambda: ask(b"", timeout=60) == b""]
    clients = [pool.submit(load, call) for call in calls * 2]
    list(pool.map(deploy, [web, db, prices]))
    done.set()
    counts = [client.result() for client in clients]
    assert min(counts) >= 10
    assert len(Path("served").read_text().split()) == counts[0] + counts[3]


@pytest.mark.parametrize("health", ["tcp", "none"])
def test_a_request_waits_for_a_server_that_was_not_drained(pair, stack, pool, health):
    """Without checks, the entry node never hears that the server is gone, and sends the request until it is taken."""
    web, port = gunicorn(pair, stack)
    pair.services("register", "web", f"--upstream=http://127.0.0.1:{web.port}", "--protocol=http", f"--health={health}")
    pair.route(QUEUED)
    web.stop()
    sizes = [0, 4, 30_000]
    requests = [pool.submit(post, port, size) for size in sizes]
    await_queued(pair.entry, 3)
    web.start()
    assert [it.result() for it in requests] == [204] * 3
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
    pair.services("enable", "web")
    assert request.result() != 204 and not Path("served").exists()


def test_a_stopping_entry_node_refuses_and_logs_the_calls_that_still_wait(new_cluster, stack, pool):
    pair = Pair(new_cluster("entry", "provider", shutdown_grace="1s"))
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


def test_a_full_queue_leaves_the_client_room_for_other_services(new_cluster, stack, pool):
    pair = Pair(new_cluster("entry", "provider", calls_per_client_max=8))
    web, port = gunicorn(pair, stack)
    other = pair.offer("other", web.port, "http")
    pair.route(QUEUED)
    pair.services("drain", "web")
    requests = [pool.submit(post, port, 1 << 20) for _ in range(4)]
    await_queued(pair.entry, 4)
    assert (post(port), post(other)) == (503, 204)
    assert pair.entry.metric("p2p_calls_refused_total", '{limit="queue"}') == 1
    pair.services("enable", "web")
    assert [it.result() for it in requests] == [204] * 4
    await_queued(pair.entry, 0)


def test_large_waiting_calls_stay_within_the_budget_and_block_no_other_on_their_channel(new_cluster, stack):
    budget = 32 << 20
    pair = Pair(new_cluster("entry", "provider", buffer_max_bytes=budget))
    prices, ask = grpc_server(pair, stack)
    pair.services("register", prices.name, f"--upstream=http://127.0.0.1:{prices.port}", "--namespace=other")
    pair.cluster.p2pctl("policy", "allow", f"other.{prices.name}", "--workload=app")
    pair.route(QUEUED)
    pair.services("drain", prices.name)
    calls = [ask.future(bytes(1 << 20), timeout=120) for _ in range(100)]
    await_queued(pair.entry, len(calls))
    assert ask(b"", timeout=PATIENCE, metadata=[("p2p-namespace", "other")]) == b""
    assert 0 < pair.entry.metric("p2p_buffered_bytes") <= budget
    pair.services("enable", prices.name)
    assert [len(call.result()) for call in calls] == [1 << 20] * len(calls)


def test_calls_wait_for_a_host_whose_node_starts_before_its_servers(pair, stack, pool):
    (web, port), (prices, ask) = gunicorn(pair, stack), grpc_server(pair, stack)
    pair.route(QUEUED)
    web.stop()
    prices.stop()
    pair.provider = pair.restart(pair.provider, signal.SIGKILL)
    pair.awaits("shop.Prices", "not_serving")
    request, call = pool.submit(post, port), ask.future(b"", timeout=60)
    await_queued(pair.entry, 2)
    web.start()
    prices.start()
    assert (request.result(), call.result()) == (204, b"")


@pytest.mark.parametrize("stopped", ["entry", "provider"])
def test_a_stop_ends_long_polls_without_waiting(new_cluster, stack, pool, stopped):
    pair = Pair(new_cluster("entry", "provider", shutdown_grace="10m"))
    jobs, arrived = queue.Queue(), threading.Semaphore(0)

    class Polled(BaseHTTPRequestHandler):
        def do_POST(self):
            arrived.release()
            self.send_response_only(jobs.get())
            self.end_headers()

    port = pair.offer("jobs", serve(stack, ThreadingHTTPServer, Polled), "http")
    stack.callback(jobs.put, 204)
    pair.route({"methods": ["jobs/POST"], "long_poll": True})
    jobs.put(204)
    assert post(port) == 204 and arrived.acquire()
    stats = json.loads(pair.cluster.p2pctl("services", "stats", "jobs", "-ojson"))["items"]
    assert [row["calls"] for row in stats if row["by"] == "service"] == [1]
    assert {value for name, value in pair.entry.metrics().items() if "duration" in name and "jobs" in name} == {0}

    poll = pool.submit(post, port)
    assert arrived.acquire(timeout=PATIENCE)
    node = getattr(pair, stopped)
    node.child.terminate()
    assert node.child.wait(PATIENCE) == 0
    assert poll.exception() or poll.result() >= 500
