"""No request does more harm, or waits longer, than on a direct connection."""

import socket
import threading
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import grpc
import pytest

from harness.process import PATIENCE, free_ports, wait_for

from .support.server import serve, serve_grpc

REQUESTS = 100
BODY = b"x" * 8000
SCHEMA = """syntax = "proto3"; package shop; message M {}
service Reports { rpc Get(M) returns (M) { option idempotency_level = NO_SIDE_EFFECTS; } }"""


def delayed_acks():
    names, values = (line.split() for line in Path("/proc/net/netstat").read_text().splitlines()[:2])
    return int(values[names.index("DelayedACKs")])


@pytest.mark.namespaces
@pytest.mark.parametrize("protocol", ["http", "tcp"])
def test_a_second_write_waits_for_no_delayed_ack(pair, stack, protocol):
    class Echo(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self):
            body = self.rfile.read(len(BODY))
            self.send_response_only(200)
            self.send_header("content-length", len(body))
            self.end_headers()
            self.wfile.write(body)

    port = pair.offer("echo", serve(stack, ThreadingHTTPServer, Echo), protocol)
    with closing(HTTPConnection("127.0.0.1")) as client:
        # Its own socket would have TCP_NODELAY.
        client.sock = socket.create_connection(("127.0.0.1", port), PATIENCE)
        before = delayed_acks()
        for _ in range(REQUESTS):
            client.request("POST", "/", BODY)
            assert client.getresponse().read() == BODY
        # Either side would cause one for each request. Gossip causes a few.
        assert delayed_acks() - before < REQUESTS / 2


def is_refused(port):
    with suppress(ConnectionResetError), socket.create_connection(("127.0.0.1", port), PATIENCE) as client:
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


@pytest.mark.parametrize("is_local", [False, True])
def test_a_tcp_server_is_reached_as_soon_as_its_port_is_open(pair, is_local):
    if is_local:
        pair.provider = pair.entry
    port, listener = offer_closed_port(pair)
    for _ in range(3):
        with socket.create_server(("127.0.0.1", port)) as server:
            server.settimeout(PATIENCE)
            with socket.create_connection(("127.0.0.1", listener), PATIENCE) as client, server.accept()[0] as accepted:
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


def start_reports(new_cluster, stack, get, instances):
    """Starts two providers, each with `instances` that have one worker. Returns a third node, and its method."""

    def instance(number):
        methods = {
            "grpc.health.v1.Health/Check": lambda *_: b"\x08\x01",
            "shop.Reports/Get": lambda request, context: request and get(context),
        }
        upstream = f"http://127.0.0.1:{serve_grpc(stack, methods, workers=1)}"
        return {"name": "shop.Reports", "instance": f"i{number}", "upstream": upstream, "proto": ["reports.proto"]}

    def has_reached_all():
        with suppress(grpc.RpcError):
            headers = dict(method.with_call(b"")[1].initial_metadata())
            reached.add((headers["p2p-served-by"], headers["p2p-instance"]))
        return len(reached) == 2 * instances

    cluster = new_cluster("entry", "a", "b")
    Path("reports.proto").write_text(SCHEMA)
    port = free_ports(1)[0]
    entry = cluster.start("entry", settings={"listeners": [{"listen": port, "workload": "app"}]}).await_ready()
    cluster.p2pctl("policy", "allow", "shop.Reports", "--workload=app", "--nodes=entry", "--providers=a,b")
    for name in "a", "b":
        cluster.start(name, settings={"services": [instance(number) for number in range(instances)]})
    method = stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{port}")).unary_unary("/shop.Reports/Get")
    reached = set()
    wait_for(has_reached_all, "calls reach all instances")
    return entry, method


def test_a_slow_call_runs_on_five_instances_at_most(new_cluster, stack):
    def get(context):
        runs.append(context)
        time.sleep(context.time_remaining())
        return b""

    runs = []
    _, method = start_reports(new_cluster, stack, get, instances=3)
    with suppress(grpc.RpcError):
        method(b"slow", timeout=12)
    assert 3 <= len(runs) <= 5


def test_a_response_ends_the_pause_after_a_pushback(new_cluster, stack):
    def get(context):
        runs.append(context)
        if len(runs) > 1:
            pushed_back.set()
            context.set_trailing_metadata([("grpc-retry-pushback-ms", "2000")])
            context.abort(grpc.StatusCode.UNAVAILABLE, "later")
        assert pushed_back.wait(PATIENCE)
        # Lets the pushback arrive first.
        time.sleep(0.3)
        return b"report"

    runs = []
    pushed_back = threading.Event()
    entry, method = start_reports(new_cluster, stack, get, instances=1)
    assert method(b"slow") == b"report"
    assert entry.metrics()['p2p_retries_total{reason="pushback"}'] == 0
