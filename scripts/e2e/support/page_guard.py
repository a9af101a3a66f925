"""Which requests of web pages get a listener's rights, in a real browser.

One server is both the service and, when addressed directly, every other site. After each step, the browser waits at
/next for a redirect to the following one, so it needs no driver.
"""

import base64
import hashlib
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import Empty, Queue
from threading import Thread
from urllib.parse import parse_qsl, urlsplit
from uuid import uuid4

from harness.http_nodes import Entries
from harness.process import Trouble, expect, free_ports

SERVICE = "pages-api"
SCRIPT = Path(__file__).with_suffix(".js").read_text()
# The kinds of requests that the script sends.
PLAIN_GETS = {"image", "frame"}
ALL = PLAIN_GETS | {"form", "post", "json", "socket"}
# RFC 6455, section 1.3.
WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
# Covers the start of a browser on a busy machine.
TIMEOUT = 90


class Sites(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.other = f"http://other.example:{self.server_port}"
        self.front = f"http://front.example:{self.server_port}"
        self.ports = dict(zip(("front", "*"), free_ports(2), strict=True))
        self.arrived: list[str] = []
        # Each result comes with a queue for the browser's next address.
        self.results: Queue[tuple[str, Queue[str]]] = Queue()
        self.next_url: Queue[str] = Queue()
        Thread(target=self.serve_forever, daemon=True).start()

    def listeners(self) -> Entries:
        common = {"service": SERVICE, "protocol": "http", "hosts": ["shop.example"]}
        return [
            {"listen": f"127.0.0.1:{port}", "allowed_origins": [self.front if name == "front" else name], **common}
            for name, port in self.ports.items()
        ]

    def result(self, url: str) -> str:
        try:
            result, self.next_url = self.results.get(timeout=TIMEOUT)
        except Empty:
            raise Trouble(f"the browser has not returned from {url}; last requests: {self.arrived[-5:]}") from None
        return result

    def visit(self, url: str) -> str:
        self.next_url.put(url)
        return self.result(url)

    def expect_arrivals(self, page: str, target: str, wanted: set[str]) -> None:
        prefix = f"/{uuid4().hex}"
        read = self.visit(f"{page}?target={target}{prefix}" + "".join(f"&wanted={kind}" for kind in wanted))
        arrived = {path.rpartition("/")[2] for path in self.arrived if path.startswith(prefix)}
        expect(arrived, wanted, f"the requests of {page} that reach {target}")
        expect(read, "served,open" if "json" in wanted else "unread,error", f"what {page} reads from {target}")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Sites

    def handle(self) -> None:
        # Browsers and nodes reset idle connections.
        with suppress(ConnectionError):
            while line := self.rfile.readline():
                self.raw_requestline = line
                if self.parse_request():
                    self.rfile.read(int(self.headers.get("content-length", 0)))
                    self.route()
                if self.close_connection:
                    return

    def respond(self, status: int, headers: dict[str, str], body: str = "") -> None:
        self.send_response_only(status)
        if status != 101:
            headers = headers | {"content-type": "text/html", "content-length": str(len(body))}
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body.encode())

    def run_script(self, script: str, referrer_policy: str = "origin") -> None:
        page = f"<!doctype html><link rel=icon href=data:,><body><script type=module>{script}</script>"
        self.respond(200, {"referrer-policy": referrer_policy}, page)

    def route(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        report = f"{self.server.other}/next?result="
        self.server.arrived.append(url.path)
        match url.path:
            case "/next":
                next_url: Queue[str] = Queue()
                self.server.results.put((query["result"], next_url))
                self.respond(302, {"location": next_url.get()})
            case "/page" | "/no-referrer":
                script = f"{SCRIPT} location = '{report}' + await sendAll('{query['target']}')"
                self.run_script(script, "origin" if url.path == "/page" else "no-referrer")
            case "/login":
                location = f"{self.server.other}/authorize?back=http://{self.headers['host']}/callback"
                self.respond(302, {"location": location, "set-cookie": "login=begun; SameSite=Lax"})
            case "/authorize":
                self.run_script(f"location = '{query['back']}'", "no-referrer")
            case "/callback" if self.headers["cookie"] == "login=begun":
                self.respond(302, {"location": "/home", "set-cookie": "login=done; SameSite=Lax"})
            case "/home":
                self.run_script(f"location = '{report}{self.headers['cookie']}'")
            case _ if key := self.headers["sec-websocket-key"]:
                accept = base64.b64encode(hashlib.sha1((key + WEBSOCKET_GUID).encode()).digest()).decode()
                self.respond(101, {"connection": "upgrade", "upgrade": "websocket", "sec-websocket-accept": accept})
                self.rfile.read(1)
                self.close_connection = True
            case _:
                # The server consents to everything, so that only the node can refuse.
                self.respond(200, {"access-control-allow-origin": "*", "access-control-allow-methods": "*"}, "served")


def check_refusals(sites: Sites) -> None:
    """What a foreign page cannot read."""

    def post(listener: str, headers: dict[str, str]) -> tuple[int, str]:
        with closing(HTTPConnection("127.0.0.1", sites.ports[listener], timeout=TIMEOUT)) as connection:
            connection.request("POST", "/orders", headers=headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    status, body = post("front", {"origin": sites.other})
    expect((status, "allowed_origins" in body), (403, True), f"the refusal of a foreign origin ({body})")
    expect(post("*", {"host": "rebound.example"})[0], 403, "an unlisted name where all origins are allowed")
    expect(post("front", {"origin": "https://shop.example"}), (200, "served"), "behind a proxy that replaces Host")


def check_pages(sites: Sites, showing: Callable[[str], AbstractContextManager[None]], listener: int) -> None:
    """`listener` serves all services, and has no `allowed_origins`."""
    plain = f"http://{SERVICE}.localhost:{listener}"
    foreign_page = f"{sites.other}/page"
    with showing(f"{plain}/login"):
        expect(sites.result(f"{plain}/login"), "login=done", "a login that begins at a typed address")
        sites.expect_arrivals(f"{plain}/no-referrer", plain, ALL)
        sites.expect_arrivals(foreign_page, plain, set())
        sites.expect_arrivals(f"http://{SERVICE}.localhost:{sites.server_port}/page", plain, set())
        # Without TLS, browsers send Sec-Fetch-Site only to localhost. Elsewhere, a plain GET looks like a program's.
        for host, unguarded in ("localhost", set()), ("shop.example", PLAIN_GETS):
            urls = {name: f"http://{host}:{port}" for name, port in sites.ports.items()}
            url = urls["front"]
            expect(sites.visit(f"{url}/login"), "login=done", f"a login at {url} that begins at a link")
            sites.expect_arrivals(f"{url}/page", url, ALL)
            sites.expect_arrivals(foreign_page, url, unguarded)
            sites.expect_arrivals(f"{sites.other}/no-referrer", url, unguarded)
            sites.expect_arrivals(f"{sites.front}/page", url, ALL)
            sites.expect_arrivals(f"{urls['*']}/no-referrer", urls["*"], ALL)
            sites.expect_arrivals(foreign_page, urls["*"], ALL)
