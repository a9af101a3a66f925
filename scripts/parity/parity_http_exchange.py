"""The client and the server of a planned HTTP exchange, and what both observe of it."""

import socket
import struct
import threading
import time
import uuid
import zlib
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from http.client import HTTPException, HTTPResponse, IncompleteRead
from http.server import BaseHTTPRequestHandler

from parity_http_scenarios import SAFE_VERBS, Framing, Headers, Plan, Theme
from parity_link import spawn
from parity_tcp_scenarios import DATA, LONG_DELAY, TIMEOUT

CHUNK_SIZE = 50_000
# These describe one connection, or one run.
IGNORED_HEADERS = ("connection", "keep-alive", "transfer-encoding", "p2p-", "x-exchange")
# The provider closes a connection to the server after an idle second. Within this time, it must still be open.
KEEPALIVE_SECONDS = 0.8
EXCHANGES: dict[str, "Exchange"] = {}


def comparable(headers: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """Neither the case of names nor the order of different names has a meaning (RFC 9110, section 5)."""
    values: dict[str, list[str]] = {}
    for name, value in headers:
        if not name.lower().startswith(IGNORED_HEADERS):
            values.setdefault(name.lower(), []).append(value)
    return values


def digest(body: bytes) -> str:
    return f"{len(body)} bytes, CRC {zlib.crc32(body):x}"


def encode_head(line: str, headers: Headers, framing: Framing, size: int) -> bytes:
    framed = {Framing.LENGTH: [f"Content-Length: {size}"], Framing.CHUNKED: ["Transfer-Encoding: chunked"]}
    return "\r\n".join([line, *map(": ".join, headers), *framed.get(framing, []), "\r\n"]).encode("latin-1")


def encode_body(framing: Framing, size: int, chunk_size: int = CHUNK_SIZE) -> Iterator[bytes]:
    """Without its last part, a body is incomplete."""
    for offset in range(0, size, chunk_size):
        data = bytes(DATA[offset % len(DATA) :][: min(chunk_size, size - offset)])
        yield b"%x\r\n%b\r\n" % (len(data), data) if framing is Framing.CHUNKED else data
    if framing is Framing.CHUNKED:
        yield b"0\r\n\r\n"


def send(connection: socket.socket, *parts: bytes) -> None:
    """Unlike `sendall`, times out only without progress."""
    rest = memoryview(b"".join(parts))
    while rest:
        rest = rest[connection.send(rest) :]


def reset_on_close(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


class Exchange:
    """The client's side. The server finds it by a header, and adds what it sees."""

    def __init__(self, plan: Plan, host: str) -> None:
        self.plan = plan
        self.host = host
        self.id = uuid.uuid4().hex
        self.observed: dict[str, object] = {}
        self.deliveries = 0
        self.began = 0.0
        self.connection: socket.socket | None = None
        # The exchange before this one on the client's connection.
        self.previous: Exchange | None = None
        self.has_arrived = threading.Event()
        self.is_served = threading.Event()
        self.wants_event = threading.Semaphore(0)
        EXCHANGES[self.id] = self

    def run(self, connection: socket.socket) -> None:
        """Closes the connection unless it can be used again."""
        self.began = time.monotonic()
        self.connection = connection
        is_reusable = False
        try:
            is_reusable = self.request(connection)
        except TimeoutError:
            self.observed["response"] = "hangs"
        except (OSError, HTTPException):
            self.observed["response"] = "failed"
        if not is_reusable:
            connection.close()
        self.observed["server finished"] = self.has_arrived.is_set() and self.is_served.wait(TIMEOUT / 2)
        self.observed["repeated"] = self.deliveries > 1 and self.plan.verb not in SAFE_VERBS

    def request(self, connection: socket.socket) -> bool:
        plan = self.plan
        headers = [("Host", self.host), ("X-Exchange", self.id), *plan.request.headers]
        line = f"{plan.verb} {plan.target} {plan.version}"
        head = encode_head(line, headers, plan.request.framing, plan.request.size)
        body = list(encode_body(plan.request.framing, plan.request.size))
        if plan.theme is Theme.CUT_REQUEST:
            send(connection, head, *body[:-1])
            self.has_arrived.wait(TIMEOUT)
            if plan.resets:
                reset_on_close(connection)
            return False
        if plan.theme in (Theme.CONTINUE, Theme.REFUSED_UPLOAD):
            connection.sendall(head)
            if connection.recv(12, socket.MSG_PEEK).endswith(b"100"):
                # Like curl, look for a response even if the upload fails.
                with suppress(ConnectionError):
                    send(connection, *body)
        else:
            send(connection, head, *(body[:1] if plan.awaits_response else body))
        with closing(HTTPResponse(connection, method=plan.verb)) as response:
            response.begin()
            # Where a direct connection breaks, a proxy responds with an error.
            if response.status == 502 and "proxy-status" in response.headers:
                raise ConnectionError
            self.observed["response"] = response.status, response.reason, digest(self.read_body(connection, response))
            self.observed |= {f"response {name}": value for name, value in comparable(response.getheaders()).items()}
        if plan.awaits_response:
            send(connection, *body[1:])
        is_last = plan.theme in (Theme.HTTP_1_0, Theme.WEBSOCKET, Theme.ABANDONED, Theme.REFUSED_UPLOAD)
        return not (is_last or response.will_close)

    def read_body(self, connection: socket.socket, response: HTTPResponse) -> bytes:
        size = self.plan.response.size
        if response.status == 101:
            spawn(connection.sendall, DATA[:size])
            return response.fp.read()
        if self.plan.theme is Theme.ABANDONED:
            return b""
        events = b""
        if self.plan.theme is Theme.EVENTS:
            # In lockstep, so that any buffering hangs.
            for _ in range(size):
                self.wants_event.release()
                events += response.read(1)
            self.wants_event.release()
        return events + response.read()


class Handler(BaseHTTPRequestHandler):
    """The server's side."""

    protocol_version = "HTTP/1.1"
    timeout = TIMEOUT
    # State that belongs to the connection, as an NTLM login does.
    last: Exchange | None = None

    def handle_expect_100(self) -> bool:
        """Leaves the decision to `serve`."""
        return True

    def handle_one_request(self) -> None:
        self.raw_requestline = self.rfile.readline()
        if not self.parse_request():
            return
        exchange = EXCHANGES[self.headers["x-exchange"]]
        exchange.deliveries += 1
        exchange.observed["request"] = self.raw_requestline.rpartition(b" ")[0]
        exchange.observed |= {f"request {name}": value for name, value in comparable(self.headers.items()).items()}
        self.record_state(exchange)
        exchange.has_arrived.set()
        try:
            self.serve(exchange, exchange.plan)
        finally:
            exchange.is_served.set()

    def record_state(self, exchange: Exchange) -> None:
        if self.last and self.last.connection is not exchange.connection:
            exchange.observed["meets another client's state"] = True
        previous = exchange.previous
        if previous and exchange.plan.theme is Theme.SEVERAL_CLIENTS:
            is_recent = time.monotonic() - previous.began < KEEPALIVE_SECONDS
            exchange.observed["has lost its own state"] = is_recent and self.last is not previous
        self.last = exchange

    def read_exactly(self, size: int) -> bytes:
        data = self.rfile.read(size)
        if len(data) < size:
            raise IncompleteRead(data)
        return data

    def read_body(self) -> bytes:
        if "transfer-encoding" not in self.headers:
            return self.read_exactly(int(self.headers.get("content-length", 0)))
        chunks: list[bytes] = []
        while not chunks or chunks[-1]:
            size = int(self.read_exactly(1) + self.rfile.readline(), 16)
            chunks.append(self.read_exactly(size + 2)[:-2])
        return b"".join(chunks)

    def serve(self, exchange: Exchange, plan: Plan) -> None:
        if plan.theme is Theme.CONTINUE:
            self.wfile.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        if plan.theme is Theme.EARLY_SUCCESS:
            self.respond(exchange, plan)
            # Lets the response overtake the upload.
            time.sleep(0.3)
        if plan.theme is not Theme.REFUSED_UPLOAD:
            exchange.observed["request body"] = digest(self.read_body())
        if plan.theme not in (Theme.NO_RESPONSE, Theme.EARLY_SUCCESS):
            self.respond(exchange, plan)
        if plan.theme in (Theme.NO_RESPONSE, Theme.CUT_RESPONSE):
            self.close_connection = True
            if plan.resets:
                reset_on_close(self.connection)

    def respond(self, exchange: Exchange, plan: Plan) -> None:
        size = plan.response.size
        framing = plan.response.framing
        has_body = plan.verb != "HEAD" and plan.status not in (204, 304)
        if plan.status in (204, 304) or (framing is Framing.CHUNKED and self.request_version == "HTTP/1.0"):
            framing = Framing.NONE
        self.close_connection |= (has_body and framing is Framing.NONE) or plan.theme is Theme.REFUSED_UPLOAD
        headers = [("Date", "Thu, 01 Jan 2026 00:00:00 GMT"), *plan.response.headers]
        head = encode_head(f"HTTP/1.1 {plan.status} As Planned", headers, framing, size)
        if plan.theme is Theme.LATE_HEAD:
            time.sleep(LONG_DELAY)
        self.wfile.write(head + b"welcome" * (plan.theme is Theme.WEBSOCKET))
        if plan.theme is Theme.LATE_BODY:
            time.sleep(LONG_DELAY)
        match plan.theme:
            case Theme.WEBSOCKET:
                self.wfile.write(self.read_exactly(size))
            case Theme.ABANDONED:
                self.rfile.read()
            case Theme.EVENTS:
                for event in encode_body(framing, size, 1):
                    exchange.wants_event.acquire()
                    self.wfile.write(event)
            case Theme.CUT_RESPONSE:
                self.wfile.writelines(list(encode_body(framing, size))[:-1])
            case _ if has_body:
                self.wfile.writelines(encode_body(framing, size))
