"""The server of the tests, for HTTP, TCP and gRPC. It listens on loopback until the test ends."""

import queue
import socket
import sys
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import BaseRequestHandler, TCPServer, ThreadingTCPServer
from typing import Any

from harness.nodes import Cluster
from harness.process import TIMEOUT, free_ports

# Takes a request's message and grpcio's context, and returns the response's message.
GrpcMethod = Callable[[bytes, Any], bytes]


def serve(stack: ExitStack, kind: type[TCPServer], handler: Callable[..., BaseRequestHandler]) -> int:
    """Runs any server of the standard library, for a test whose subject is a peculiar one. Returns its port."""
    server = stack.enter_context(kind(("127.0.0.1", 0), handler))
    server.socket.listen(128)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    stack.callback(server.shutdown)
    return int(server.server_address[1])


class Request(BaseHTTPRequestHandler):
    """An HTTP request, with its `path`, `headers` and `body`."""

    body: bytes

    def respond(self, status: int, body: bytes = b"", headers: Mapping[str, str] | None = None) -> None:
        all_headers = dict(headers or {})
        if status != HTTPStatus.NO_CONTENT:
            all_headers["content-length"] = str(len(body))
        self.send_head(status, all_headers)
        self.wfile.write(body)

    def respond_without_end(self, headers: Mapping[str, str]) -> None:
        """Sends the head of a 200, and no body."""
        self.send_head(200, headers)
        self.await_close()

    def await_close(self) -> None:
        self.rfile.read()

    def send_head(self, status: int, headers: Mapping[str, str]) -> None:
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()


def respond_ok(request: Request) -> None:
    request.respond(200)


def respond_as_the_path_says(request: Request) -> None:
    """The path /503 gets the status 503."""
    request.respond(int(request.path.removeprefix("/")))


def serve_http(stack: ExitStack, on_request: Callable[[Request], None] = respond_ok, keeps_alive: bool = False) -> int:
    """Calls `on_request` for each GET and POST. Returns the port."""

    class Handler(Request):
        protocol_version = "HTTP/1.1" if keeps_alive else "HTTP/1.0"

        def do_GET(self) -> None:
            self.body = self.rfile.read(int(self.headers.get("content-length", 0)))
            on_request(self)

        do_POST = do_GET

        def handle(self) -> None:
            # Nodes reset idle connections, and those of their health checks.
            with suppress(ConnectionError):
                super().handle()

    return serve(stack, ThreadingHTTPServer, Handler)


def serve_files(cluster: Cluster) -> int:
    """Serves the working directory from a process that ends with the cluster. Returns the port."""
    [port] = free_ports(1)
    cluster.run("web", [sys.executable, "-m", "http.server", "--bind=127.0.0.1", str(port)]).await_port(port)
    return port


def echo(connection: socket.socket) -> None:
    while data := connection.recv(1 << 16):
        connection.sendall(data)


def hang_up(connection: socket.socket) -> None:
    """As Docker does at a published port whose server is down."""


def serve_tcp(stack: ExitStack, on_connection: Callable[[socket.socket], None] = echo) -> int:
    """Calls `on_connection` for each connection, and closes that afterwards. Returns the port."""

    class Server(ThreadingTCPServer):
        daemon_threads = True

    class Handler(BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):
                on_connection(self.request)

    return serve(stack, Server, Handler)


def serve_grpc(stack: ExitStack, methods: Mapping[str, GrpcMethod], workers: int = 8) -> int:
    """Serves unary methods, by names such as `shop.Prices/Ask`, without reflection. Returns the port."""
    # Not at the top, because conftest.py imports this module before it sets grpcio's variables.
    import grpc

    handlers = []
    for name, function in methods.items():
        service, method = name.split("/")
        handler = grpc.unary_unary_rpc_method_handler(function)
        handlers.append(grpc.method_handlers_generic_handler(service, {method: handler}))
    server = grpc.server(ThreadPoolExecutor(workers), handlers)
    port: int = server.add_insecure_port("127.0.0.1:0")
    server.start()
    stack.callback(server.stop, 0)
    return port


class Gate:
    """Holds a server's requests until the test lets them pass, or ends."""

    def __init__(self, stack: ExitStack) -> None:
        self.arrivals: queue.Queue[object] = queue.Queue()
        self.passes = threading.Semaphore(0)
        stack.callback(self.open)

    def hold(self, value: object) -> None:
        """For the server: records `value` for a request, and waits."""
        self.arrivals.put(value)
        self.passes.acquire(timeout=2 * TIMEOUT)

    def next(self) -> object:
        """Waits for the next request, and returns its recorded value."""
        return self.arrivals.get(timeout=TIMEOUT)

    def let_pass(self, count: int = 1) -> None:
        self.passes.release(count)

    def open(self) -> None:
        self.let_pass(10_000)
