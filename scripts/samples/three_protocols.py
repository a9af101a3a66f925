"""A gRPC, an HTTP and a TCP server on the ports from 7000 on, and their clients.

serve         after SIGUSR1, the servers refuse every request
call          prints the protocols in which a request is served
keep-calling  makes requests until it is stopped, and prints a line of JSON for each
"""

import json
import os
import signal
import socket
import socketserver
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.request import urlopen

import grpc

TIMEOUT = 2
REFUSING = threading.Event()


class Web(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response_only(503 if REFUSING.is_set() else 204)
        self.end_headers()


class Greeter(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        if not REFUSING.is_set():
            self.request.sendall(b"hello")


def echo(request: bytes, context: Any) -> bytes:
    if REFUSING.is_set():
        context.abort(grpc.StatusCode.UNAVAILABLE, "refused")
    return request


def serve() -> None:
    signal.signal(signal.SIGUSR1, lambda *_: REFUSING.set())
    handler = grpc.method_handlers_generic_handler("demo.Grpc", {"Echo": grpc.unary_unary_rpc_method_handler(echo)})
    server = grpc.server(ThreadPoolExecutor(4), [handler])
    server.add_insecure_port("127.0.0.1:7000")
    server.start()
    # With Python's short backlog, a frozen server would soon fail the node's check.
    socketserver.TCPServer.request_queue_size = socket.SOMAXCONN
    for other in ThreadingHTTPServer(("127.0.0.1", 7001), Web), socketserver.TCPServer(("127.0.0.1", 7002), Greeter):
        threading.Thread(target=other.serve_forever, daemon=True).start()
    print("ready", flush=True)
    server.wait_for_termination()


def call_grpc() -> object:
    with grpc.insecure_channel("127.0.0.1:7000") as channel:
        return channel.unary_unary("/demo.Grpc/Echo")(b"hello", timeout=TIMEOUT)


def call_http() -> object:
    with urlopen("http://127.0.0.1:7001/", timeout=TIMEOUT) as response:
        return response.status


def call_tcp() -> object:
    with socket.create_connection(("127.0.0.1", 7002), TIMEOUT) as connection:
        return connection.recv(5)


def is_served(call: Callable[[], object]) -> bool:
    try:
        return bool(call())
    except (OSError, HTTPException, grpc.RpcError):
        return False


def keep_calling(protocol: str) -> None:
    while True:
        start = time.time()
        line = {"protocol": protocol, "start": start, "served": is_served(CALLS[protocol]), "end": time.time()}
        os.write(1, f"{json.dumps(line)}\n".encode())
        time.sleep(0.3)


CALLS = {"grpc": call_grpc, "http": call_http, "tcp": call_tcp}
if sys.argv[1] == "serve":
    serve()
elif sys.argv[1] == "call":
    print(*(protocol for protocol, call in CALLS.items() if is_served(call)))
else:
    list(ThreadPoolExecutor(len(CALLS)).map(keep_calling, CALLS))
