"""A node at `connections_max` names that limit, and its operator can still reach it."""

import json
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from harness.process import PATIENCE, run, wait_for

from .support.node_pair import Pair
from .support.web_server import serve

LIMIT = 30


class SmallPair(Pair):
    def __init__(self, cluster, socket_path):
        self.cluster = cluster
        settings = {"connections_max": LIMIT, "listen_socket": str(socket_path)}
        self.entry = cluster.start("entry", settings=settings).await_ready()
        self.provider = self.start("provider")


@pytest.mark.parametrize("protocol", ["http", "tcp"])
def test_the_log_the_list_and_doctor_name_the_limit(new_cluster, binaries, stack, protocol):
    finish = threading.Event()

    class Slow(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response_only(200)
            self.send_header("content-length", 1)
            self.end_headers()
            finish.wait(2 * PATIENCE)

    cluster = new_cluster("entry", "provider")
    socket_path = Path(cluster.directory, "node.sock")
    pair = SmallPair(cluster, socket_path)
    port = pair.offer("slow", serve(stack, ThreadingHTTPServer, Slow), protocol)
    stack.callback(finish.set)

    def is_served():
        try:
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port), PATIENCE))
            client.sendall(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n")
            return client.recv(4) == b"HTTP"
        except ConnectionError:
            return False

    served = sum(is_served() for _ in range(LIMIT))
    assert LIMIT / 2 < served <= LIMIT * 9 / 10

    pair.entry.await_output("connections_max")
    as_operator = binaries / "p2pctl", f"--endpoint=unix:{socket_path}"
    assert "connections_max" in run(*as_operator, "listeners", "list")

    def findings():
        return json.loads(cluster.attempt("doctor", "-ojson", at=pair.provider.address).stdout)["items"]

    wait_for(lambda: "connections_max" in json.dumps(findings()), "doctor names the limit", pause=0.5)
