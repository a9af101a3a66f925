"""Stock HTTP clients reach uvicorn, Node.js and nginx through the listeners of one node and a second node.

curl          verbs, targets, credentials, HTTP/1.0, uploads and downloads; also behind nginx
http.client   one keep-alive connection, whose requests are balanced, and avoid a drained or failing instance
Chromium      a service's own page has cookies, events and WebSockets; a rebound name has no rights
and Firefox   links, a login through another site and allowed origins work; foreign POSTs and WebSockets do not
"""

import os
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from typing import ClassVar

import pytest

from harness import http_nodes, servers
from harness.browser import Browser
from harness.process import ROOT, free_ports, run, wait_for

from .support import firefox, page_guard

SAMPLES = Path(ROOT, "scripts/samples")
SERVERS = ["uvicorn", "node", "nginx"]
CALLER = "spiffe://bench/workload/app"
NGINX = """default_type text/html;
add_header set-cookie a=1;
add_header set-cookie b=2;
location / {
  return 200 "nginx|$request_method|$request_uri|$http_host|$http_p2p_principal|$http_authorization|$http_cookie";
}
location /files/ { root .; dav_methods PUT; create_full_put_path on; client_max_body_size 0; }
location /front { proxy_pass http://127.0.0.1:%(port)d; proxy_set_header host $host; }
"""
POST = "return fetch('/orders', {method: 'POST', body: '{}'}).then((response) => response.text())"
FIRST_EVENT = "return new Promise((done) => { new EventSource('/events').onmessage = (event) => done(event.data) })"
ECHO = """const socket = new WebSocket(`ws://${location.host}/chat`);
socket.onopen = () => socket.send('hello');
return new Promise((done) => { socket.onmessage = socket.onerror = (event) => done(event.data) })"""
BROWSER_FLAGS = ["--no-proxy-server", "--host-resolver-rules=MAP *.example 127.0.0.1"]


def curl(*arguments: str) -> str:
    return run("curl", "-sS", "--noproxy", "*", "--max-time", "30", *arguments)


@pytest.mark.parametrize("server", SERVERS)
def test_requests_of_curl_arrive_unchanged(shop, server):
    host = f"{server}-api.localhost:{shop.listener}"
    target = "/a/..//b%2Fc?d=e+f&d"
    headers = ["-Hauthorization: Bearer own", "-Hcookie: c=3", "-Hp2p-principal: admin", "-Hconnection: p2p-principal"]
    # With --http2, curl offers an upgrade to h2c.
    for version in "--http1.0", "--http1.1", "--http2":
        for verb in "GET", "POST", "DELETE", "PURGE":
            received = curl(version, "-X", verb, *headers, "--path-as-is", f"http://{host}{target}")
            assert received == f"{server}|{verb}|{target}|{host}|{CALLER}|Bearer own|c=3", f"curl {version}"
    assert curl("--head", f"http://{host}/").lower().count("set-cookie:") == 2, f"cookies of {server}"
    for header in "expect: 100-continue", "transfer-encoding: chunked":
        data = os.urandom(6_000_000)
        Path("upload").write_bytes(data)
        curl("--fail", "-H", header, "--expect100-timeout", "60", "-T", "upload", f"http://{host}/files/a")
        curl("--fail", "-o", "download", f"http://{host}/files/a")
        assert Path("download").read_bytes() == data, f"a file on {server}, sent with {header}"


@pytest.mark.smoke
def test_behind_nginx_only_listed_names_are_served(shop):
    url = f"http://127.0.0.1:{shop.nginx}/front"
    assert curl("-Hhost: shop.example", url) == f"uvicorn|GET|/front|shop.example|{CALLER}||", "a listed name"
    refusal = curl("-Hhost: other.example", "--include", url).lower()
    assert refusal.split()[1] in ("401", "403") and "proxy-status:" in refusal, f"a refusal ({refusal})"


def test_one_connection_is_balanced_and_avoids_drained_and_failing_instances(shop):
    second = shop.nodes["second"]
    cluster = second.cluster
    with closing(HTTPConnection("127.0.0.1", shop.listener, timeout=30)) as connection:
        connection.connect()
        first_socket = connection.sock

        def responders(path: str = "/orders") -> set[str]:
            names = set()
            for _ in range(30):
                connection.request("POST", path, b"{}", {"host": "shop-api.localhost"})
                names.add(connection.getresponse().read().decode().partition("|")[0])
            assert names - set(SERVERS) == set(), "responses that no server has sent"
            return names

        wait_for(lambda: responders() == {"uvicorn", "node"}, "both instances get requests")
        cluster.p2pctl("services", "drain", "shop-api", "--wait=20s", at=second.address)
        assert responders() == {"uvicorn"}, "the instances after a drain"
        cluster.p2pctl("services", "enable", "shop-api", "--wait=20s", at=second.address)
        wait_for(lambda: "node" in responders(), "the enabled instance gets requests")
        wait_for(lambda: "node" in responders("/fails-on-node"), "an instance responds 500")
        wait_for(lambda: responders("/fails-on-node") == {"uvicorn"}, "requests avoid the failing instance")
        assert connection.sock == first_socket, "the client's connection"


class CarelessHandler(BaseHTTPRequestHandler):
    """Keeps its connections, but reads only JSON bodies."""

    protocol_version = "HTTP/1.1"
    # The caller and the port of each request.
    requests: ClassVar[list[tuple[str, int]]] = []

    def do_POST(self) -> None:
        self.requests.append((self.headers["p2p-principal"], self.client_address[1]))
        if self.headers["content-type"] == "application/json":
            self.rfile.read(int(self.headers["content-length"]))
        self.send_response_only(204)
        self.end_headers()

    def handle(self) -> None:
        # A node may reset an idle connection.
        with suppress(ConnectionResetError):
            super().handle()


def test_an_unread_body_is_no_request(shop):
    url = f"http://careless-api.localhost:{shop.listener}/"
    curl("--data-binary", "POST / HTTP/1.1\r\np2p-principal: forged\r\n\r\n", url)
    # The server may have got the head of that request, but never its body.
    curl("--json", "{}", *[url] * 20)
    callers, ports = zip(*CarelessHandler.requests, strict=True)
    assert callers in [(CALLER,) * 20, (CALLER,) * 21], "the callers that the server has seen"
    assert len(set(ports)) < 10, "whether requests with JSON share connections"


def test_a_page_has_cookies_events_and_websockets_but_a_rebound_name_has_no_rights(shop):
    with Browser(*BROWSER_FLAGS) as browser:
        for server in SERVERS:
            host = f"{server}-api.localhost:{shop.listener}"
            browser.open(f"http://{host}/")
            assert browser.run(POST) == f"{server}|POST|/orders|{host}|{CALLER}||a=1; b=2", "a page's own request"
            if server != "nginx":
                assert browser.run(FIRST_EVENT) == "first", f"an event of {server}"
        browser.open(f"http://uvicorn-api.localhost:{shop.listener}")
        assert browser.run(ECHO) == "hello", "a WebSocket"
        for name, is_served in ("shop.example", True), ("rebound.example", False):
            browser.open(f"http://{name}:{shop.named_listener}/")
            assert browser.text("body").startswith("uvicorn|GET") == is_served, f"whether {name} is served"


@contextmanager
def chromium_showing(url: str) -> Iterator[None]:
    with Browser(*BROWSER_FLAGS) as browser:
        # In a new tab, because the driver waits for the navigations of its own.
        browser.devtools("Target.createTarget", url=url)
        yield


@pytest.mark.parametrize("showing", [chromium_showing, firefox.showing], ids=["chromium", "firefox"])
def test_links_logins_and_allowed_origins_pass_and_foreign_pages_do_not(shop, showing):
    page_guard.check_refusals(shop.sites)
    page_guard.check_pages(shop.sites, showing, shop.listener)


@pytest.fixture
def shop(new_cluster):
    listener, named_listener = free_ports(2)
    ports = dict(zip(SERVERS, free_ports(len(SERVERS)), strict=True))
    careless = ThreadingHTTPServer(("127.0.0.1", 0), CarelessHandler)
    Thread(target=careless.serve_forever, daemon=True).start()
    sites = page_guard.Sites()

    def service(name: str, server: str) -> dict[str, str]:
        return {"name": name, "upstream": f"http://127.0.0.1:{ports[server]}", "health_url": "/healthz"}

    cluster = new_cluster("entry", "first", "second")
    options = [f"--app-dir={SAMPLES}", f"--port={ports['uvicorn']}", "--lifespan=off"]
    uvicorn = cluster.run("uvicorn", [sys.executable, "-m", "uvicorn", *options, "rest_server:app"])
    node = cluster.run("node", ["node", SAMPLES / "rest_server.cjs", str(ports["node"])])
    servers.start_nginx(cluster, ports["nginx"], NGINX % {"port": named_listener})
    for process in uvicorn, node:
        process.await_port(ports[process.name])
    named = {"service": "uvicorn-api", "protocol": "http", "hosts": ["shop.example"]}
    nodes = http_nodes.start(
        cluster,
        [
            {"listen": f"127.0.0.1:{listener}"},
            {"listen": f"127.0.0.1:{named_listener}", **named},
            *sites.listeners(),
        ],
        first=[service("shop-api", "uvicorn"), *(service(f"{server}-api", server) for server in SERVERS)],
        second=[
            service("shop-api", "node"),
            {"name": "careless-api", "upstream": f"http://127.0.0.1:{careless.server_port}"},
            {"name": page_guard.SERVICE, "upstream": f"http://127.0.0.1:{sites.server_port}"},
        ],
    )
    yield SimpleNamespace(
        listener=listener, named_listener=named_listener, nginx=ports["nginx"], nodes=nodes, sites=sites
    )
    careless.shutdown()
    sites.shutdown()
