"""Nodes add no wait that a direct connection does not have."""

import socket
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from harness.process import TIMEOUT

from .support.server import serve

REQUESTS = 100
BODY = b"x" * 8000


def delayed_acks():
    names, values = (line.split() for line in Path("/proc/net/netstat").read_text().splitlines()[:2])
    return int(values[names.index("DelayedACKs")])


@pytest.mark.smoke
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
        client.sock = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        before = delayed_acks()
        for _ in range(REQUESTS):
            client.request("POST", "/", BODY)
            assert client.getresponse().read() == BODY
        # Either side would cause one for each request. Gossip causes a few.
        assert delayed_acks() - before < REQUESTS / 2
