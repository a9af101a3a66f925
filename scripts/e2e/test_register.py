"""A replica's registration: its health URL over TLS, and what registering again drops."""

import re
import shlex
import socket
import ssl
import subprocess
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

import servers
from nodes import wait_for

from .test_health import serve


@pytest.fixture
def register(pair, stack):
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    command = ["p2pctl", "--endpoint", pair.provider.address, *pair.cluster.tls_arguments("admin"), "services"]
    command += ["register", "db", f"--upstream=tcp://127.0.0.1:{server.getsockname()[1]}"]
    return lambda *flags: subprocess.run([*command, *flags], capture_output=True, text=True).stderr


def test_registering_again_names_the_flags_that_restore_what_it_drops(register):
    flags = ["--lease=0", "--health-url=http://127.0.0.1:9/primary", "--health-interval=7s", "--max-concurrent=9"]
    assert "sees all callers as local" in register(*flags, "--stream-idle-timeout=1h", "--label=site=a b")
    stored = Path("provider/service_state.json").read_text()
    advice = re.findall("register again and add (.*)", register())
    assert "drops" not in register(*shlex.split(" ".join(advice)))
    assert Path("provider/service_state.json").read_text() == stored
    register("--health-url=http://127.0.0.1:9/primary?key=Secret")
    assert "Secret" not in register()


def test_an_https_health_url_is_verified_also_after_a_rollback(pair, register, stack, released_binaries):
    cluster = pair.cluster
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=cluster.certificate("ca"))
    tls.load_cert_chain(cluster.certificate("entry"), cluster.key("entry"))
    tls.verify_mode = ssl.CERT_REQUIRED

    class Secure(ThreadingHTTPServer):
        def get_request(self):
            connection, address = super().get_request()
            return tls.wrap_socket(connection, server_side=True), address

    class Role(BaseHTTPRequestHandler):
        status = 200

        def do_GET(self):
            self.send_response_only(self.status)
            self.end_headers()

    url = f"--health-url=https://localhost:{serve(stack, Secure, Role)}/primary"
    ca = f"--tls-ca={cluster.certificate('ca')}"
    servers.self_sign(Path("other"))
    assert "--tls-ca" in register(url)
    assert "UnknownIssuer" in register(url, "--tls-ca=other.crt")
    assert "client certificate" in register(url, ca)
    credentials = f"--tls-cert={cluster.certificate('admin')}", f"--tls-key={cluster.key('admin')}"
    assert "not serving" not in register(url, ca, *credentials)
    assert "UnknownIssuer" in register(url, "--tls-ca=other.crt", *credentials)
    register(url, ca, *credentials)
    pair.awaits("db", "serving")
    Role.status = 503
    pair.awaits("db", "not_serving")
    pair.provider.stop()
    old = cluster.start("provider", released_binaries / "p2p-node")
    wait_for(old.ready, "the latest release is ready")
    pair.awaits("db", "not_serving")
    Role.status = 200
    pair.awaits("db", "serving")
