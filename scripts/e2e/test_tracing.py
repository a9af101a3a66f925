"""The export of traces to an OpenTelemetry collector."""

import http.client
import http.server
import ssl
import threading
import time
from typing import Any

import pytest

from harness.process import wait_for


@pytest.fixture
def cluster(new_cluster):
    return new_cluster("entry", "traced", rate_limit_enabled=False)


@pytest.mark.smoke
def test_traces_reach_a_collector_that_requires_a_certificate_and_a_retry_delay(cluster):
    arrivals: list[float] = []

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            arrivals.append(time.monotonic())
            self.send_response(429 if len(arrivals) == 1 else 200)
            self.send_header("Retry-After", "3")
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=cluster.certificate("ca"))
    tls.verify_mode = ssl.CERT_REQUIRED
    tls.load_cert_chain(cluster.certificate("entry"), cluster.key("entry"))
    server = http.server.HTTPServer(("127.0.0.1", 0), Collector)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    variables = {
        "ENDPOINT": f"https://localhost:{server.server_port}",
        "CERTIFICATE": cluster.certificate("ca"),
        "CLIENT_CERTIFICATE": cluster.certificate("admin"),
        "CLIENT_KEY": cluster.key("admin"),
    }
    node = cluster.start("traced", before=["env", *(f"OTEL_EXPORTER_OTLP_{k}={v}" for k, v in variables.items())])
    node.await_ready()
    node.states()
    wait_for(lambda: node.metric("p2p_trace_spans_total", '{result="exported"}'), "spans are exported", 30, 0.5)
    assert arrivals[1] - arrivals[0] >= 3, "Retry-After is honoured"
