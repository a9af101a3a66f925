"""A node at `connections_max`, or at its limit of open files, stays reachable."""

import http.client
import http.server
import json
import socket
import ssl
from pathlib import Path

import pytest

from harness.process import TIMEOUT, run, wait_for

from .support.mesh import Mesh
from .support.node_pair import Pair
from .support.server import serve_http

LIMIT = 30


@pytest.fixture
def cluster(new_cluster):
    return new_cluster("entry", "limited", rate_limit_enabled=False)


@pytest.mark.parametrize("protocol", ["http", "tcp"])
def test_the_log_the_list_and_doctor_name_the_limit(new_cluster, binaries, stack, protocol):
    cluster = new_cluster("entry", "provider")
    socket_path = Path(cluster.directory, "node.sock")
    mesh = Mesh(cluster)
    entry = mesh.start("entry", {"connections_max": LIMIT, "listen_socket": str(socket_path)})
    pair = Pair(mesh, entry, mesh.start("provider"))
    server = serve_http(stack, lambda request: request.respond_without_end({"content-length": "1"}))
    port = pair.offer("slow", server, protocol)

    def is_served():
        try:
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT))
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

    wait_for(lambda: "connections_max" in json.dumps(findings()), "doctor names the limit", interval=0.5)


@pytest.mark.smoke
def test_idle_connections_do_not_use_up_open_files(cluster):
    node = cluster.start("limited", joins=False, before=["prlimit", "--nofile=64:256"]).await_ready()
    assert node.metric("process_max_fds") == 256, "the soft limit"
    anonymous = ssl.create_default_context(cafile=cluster.certificate("ca"))
    idle = [http.client.HTTPSConnection("127.0.0.1", node.port, timeout=10, context=anonymous) for _ in range(300)]
    for connection in idle:
        connection.request("GET", "/livez")
        assert connection.getresponse().read() == b'{"status":"alive"}', "a request beside many idle connections"
