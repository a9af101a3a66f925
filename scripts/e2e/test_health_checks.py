"""Health checks and failed calls: a healthy server looks healthy, and a dead one does not."""

import json
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer, ThreadingHTTPServer
from queue import SimpleQueue
from urllib.error import HTTPError
from urllib.request import urlopen

import psycopg
import pytest

from harness import servers
from harness.process import wait_for

from .support.findings import stats
from .support.server import Gate, hang_up, respond_as_the_path_says, serve, serve_http, serve_tcp


@pytest.mark.smoke
def test_postgresql_has_no_errors_under_tls_or_when_queries_are_cancelled(pair, stack):
    port = pair.offer("db.orders", servers.start_postgresql(pair.cluster, stack, tls=True))
    for mode in ["require", "disable"] * 10:
        with psycopg.connect(f"postgresql://shop@127.0.0.1:{port}/postgres?sslmode={mode}") as connection:
            connection.execute("select 1")
            connection.cancel()
    wait_for(lambda: any(row["calls"] == 40 for row in stats(pair)["rows"]), "all connections", interval=0.5)
    assert [row for row in stats(pair)["rows"] if row["errors"]] == []


def test_a_dead_server_behind_a_published_port_is_avoided_and_named(pair, stack):
    def greet(connection):
        connection.sendall(b"hello")

    def is_greeted():
        with socket.create_connection(("127.0.0.1", port), 10) as connection:
            return connection.recv(5) == b"hello"

    port = pair.offer("db.orders", serve_tcp(stack, greet))
    dead = serve_tcp(stack, hang_up)
    pair.services("register", "db.orders", "--instance=dead", f"--upstream=tcp://127.0.0.1:{dead}")
    assert 160 <= sum(is_greeted() for _ in range(200)) < 200

    def is_named():
        for _ in range(20):
            is_greeted()
        return "provider/dead" in str(stats(pair)["findings"])

    wait_for(is_named, "a finding", interval=0.5)


def test_an_idle_connection_of_a_pool_does_not_vouch_for_a_dead_server(pair, stack):
    greeting = b"hello"

    def greet(connection):
        connection.sendall(greeting)

    def has_failed():
        with socket.create_connection(("127.0.0.1", port), 10) as connection:
            assert connection.recv(1) == b""
        return any(row["errors"] for row in stats(pair)["rows"])

    port = pair.offer("db.orders", serve_tcp(stack, greet))
    pooled = stack.enter_context(socket.create_connection(("127.0.0.1", port), 10))
    assert pooled.recv(6, socket.MSG_WAITALL) == b"hello"
    greeting = b""
    wait_for(has_failed, "an error", interval=0.5)


def test_a_slow_request_that_keeps_the_check_waiting_runs_once(pair, stack):
    exports = []

    class Worker(BaseHTTPRequestHandler):
        def do_GET(self):
            if self.path == "/export":
                exports.append(self.server)
                time.sleep(9)
            self.send_response(200)
            self.end_headers()

    checks = ["--health-url=/", "--health-interval=200ms"]
    port = pair.offer("api", serve(stack, HTTPServer, Worker), "http", *checks)
    second = f"--upstream=http://127.0.0.1:{serve(stack, HTTPServer, Worker)}"
    pair.services("register", "api", "--protocol=http", "--instance=second", second, *checks)
    for path in [*"/" * 20, "/export"]:
        assert urlopen(f"http://127.0.0.1:{port}{path}").status == 200
    assert len(exports) == 1


@pytest.mark.parametrize("standby", [False, True])
def test_only_a_declared_standby_may_fail_its_check(new_cluster, stack, standby):
    port = serve_http(stack, respond_as_the_path_says)
    api = {"name": "api", "protocol": "http", "upstream": f"http://127.0.0.1:{port}"}
    services = [
        api | {"instance": f"i{status}", "health_url": f"/{status}", "standby": standby} for status in (200, 503)
    ]
    node = new_cluster("host", services=services).start("host").await_ready()
    findings = json.loads(node.get("/health?stats")[1])["stats"]["findings"]
    assert ["`standby: true`" in finding["what"] for finding in findings] == ([] if standby else [True])


def test_requests_wait_for_the_only_worker_while_its_check_times_out(pair, stack):
    is_free = threading.Event()

    class Worker(BaseHTTPRequestHandler):
        def do_GET(self):
            is_free.wait(60)
            self.send_response(200)
            self.end_headers()

    is_free.set()
    port = pair.offer("api", serve(stack, HTTPServer, Worker), "http", "--health-url=/", "--health-interval=1s")
    is_free.clear()
    pair.awaits("api", "not_serving")
    assert [finding["check"] for finding in stats(pair)["findings"]] == ["instance_failing"]
    response = ThreadPoolExecutor().submit(urlopen, f"http://127.0.0.1:{port}/")
    wait_for(
        lambda: response.done() or any(row["in_flight"] for row in stats(pair)["rows"]), "the request", interval=0.5
    )
    is_free.set()
    assert response.result().status == 200


def test_an_only_instance_is_refused_after_three_failed_checks_in_a_row(pair, stack):
    statuses = SimpleQueue()
    checked = threading.Semaphore(0)

    def respond(request):
        if request.path == "/healthz":
            checked.release()
            request.respond(statuses.get())
        else:
            request.respond(200)

    def after(check):
        """The status of a request once the node has seen this result, as its next check shows."""
        statuses.put(check)
        assert checked.acquire(timeout=30)
        try:
            return urlopen(f"http://127.0.0.1:{port}/").status
        except HTTPError as error:
            return error.code

    server = serve_http(stack, respond)
    stack.callback(statuses.put, 200)
    port = pair.offer("api", server, "http")
    statuses.put(200)
    pair.register("api", server, "http", "--health-url=/healthz", "--health-interval=100ms")
    assert checked.acquire(timeout=30) and checked.acquire(timeout=30)
    assert [after(status) for status in (500, 503, 200, 500, 500, 500)] == [200] * 5 + [503]


def test_a_loading_server_gets_one_request_and_no_calls_until_it_responds(pair, stack):
    class Loading(BaseHTTPRequestHandler):
        def do_HEAD(self):
            gate.hold(self.path)
            self.send_error(404)

    def register_loading(*flags):
        pair.register("api", loading, "http", "--instance=loading", "--health-timeout=100ms", *flags)

    def states():
        return sorted(instance["state"] for instance in pair.mesh.instances("provider", "api"))

    gate = Gate(stack)
    loading = serve(stack, ThreadingHTTPServer, Loading)
    port = pair.offer("api", serve_http(stack), "http")
    register_loading()
    assert gate.next() == "/"
    # The loading server would answer a GET with 501.
    assert {urlopen(f"http://127.0.0.1:{port}/").status for _ in range(20)} == {200}
    assert states() == ["not_serving", "serving"] and stats(pair)["findings"] == []
    gate.let_pass()
    wait_for(lambda: states() == ["serving"] * 2, "both serve")
    assert gate.arrivals.empty()

    # Another label makes no other process.
    register_loading("--label=team=shop")
    assert states() == ["serving"] * 2


def test_a_server_that_ignores_head_proves_itself_as_a_last_resort(pair, stack):
    class Strict(BaseHTTPRequestHandler):
        def do_HEAD(self):
            """As nginx's `return 444`."""

        def do_GET(self):
            self.send_response(200)
            self.end_headers()

    port = pair.offer("api", serve(stack, ThreadingHTTPServer, Strict), "http", "--health=tcp")
    upstream = f"--upstream=http://127.0.0.1:{serve(stack, ThreadingHTTPServer, Strict)}"
    register = ["services", "register", "api", "--protocol=http", upstream, "--yes"]
    stderr = pair.cluster.attempt(*register, at=pair.provider.address).stderr
    assert "only a last resort" in stderr and "`health: tcp`" in stderr
    pair.awaits("api", "not_serving")
    assert urlopen(f"http://127.0.0.1:{port}/").status == 200
    pair.awaits("api", "serving")
