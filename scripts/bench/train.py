#!/usr/bin/env python3
"""Runs a cluster under a mix of everyday traffic, so that an instrumented p2p-node writes a profile of it.

build_release.sh optimizes the packaged node by that profile. What the mix lacks is compiled as rarely run, so add a
way of calling here when the node gains one. It shares no client, request or setting with the benchmarks.
"""

import argparse
import json
import os
import socket
import socketserver
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from harness.nodes import Cluster, Node, program
from harness.process import Trouble, free_ports, main_with

PROTO = """syntax = "proto3";
package shop;
message Item { string text = 1; }
service Stock {
  rpc Put(Item) returns (Item);
  rpc Get(Item) returns (Item) { option idempotency_level = NO_SIDE_EFFECTS; }
  rpc List(Item) returns (stream Item);
  rpc Chat(stream Item) returns (stream Item);
}
"""
POLICY = f"""workloads: {{orders: {{nodes: [entry], user: {os.geteuid()}}}}}
access:
  - {{methods: ["bank.*"], allow: [admin]}}
  - {{methods: ["shop.Stock/Put"], allow: [anonymous]}}
  - {{methods: ["shop.*"], allow: ["workload:orders", token, admin]}}
providers: [{{services: ["bank.*", "shop.*"], nodes: [a, b]}}]
routes:
  - {{methods: ["shop.Stock/Get"], timeout: 20s}}
"""
GRPC = ["content-type: application/grpc", "te: trailers", "grpc-accept-encoding: identity,deflate,gzip"]
HEADERS = {
    "grpc": GRPC,
    "grpc with metadata": [*GRPC, "grpc-timeout: 30S", "x-request-id: 5f0c2a9e71d3", "x-tenant: north"],
    "grpc-web": ["content-type: application/grpc-web+proto", "x-grpc-web: 1"],
    "connect": ["content-type: application/proto", "connect-protocol-version: 1"],
    "json": ["content-type: application/json"],
}


@dataclass
class Load:
    caller: str
    protocol: str
    method: str
    size: int
    calls: int
    in_flight: int
    messages: int = 1
    at: str = "entry"


MIX = [
    Load("token", "grpc with metadata", "shop.Stock/Put", 300, 8000, 48),
    Load("token", "grpc", "shop.Stock/Get", 40, 3000, 1),
    Load("workload", "grpc with metadata", "shop.Stock/Get", 900, 6000, 16),
    Load("workload", "grpc", "shop.Stock/Put", 180, 8000, 32),
    Load("certificate", "grpc", "shop.Stock/Put", 60, 3000, 4),
    Load("anonymous", "grpc", "shop.Stock/Put", 200, 4000, 24),
    Load("token", "grpc", "shop.Stock/Put", 500, 2000, 8, at="a"),
    Load("token", "grpc with metadata", "shop.Plain/Do", 150, 3000, 12),
    Load("token", "grpc", "shop.Stock/List", 2000, 1000, 8),
    Load("workload", "grpc", "shop.Stock/Chat", 400, 100, 4, messages=200),
    Load("token", "grpc", "shop.Stock/Put", 40_000, 800, 6),
    Load("workload", "grpc", "shop.Stock/Put", 1_500_000, 100, 2),
    Load("token", "grpc-web", "shop.Stock/Put", 250, 1500, 6),
    Load("token", "connect", "shop.Stock/Put", 250, 1500, 6),
    Load("token", "json", "shop.Stock/Get", 120, 1500, 6),
]


def body(load: Load) -> bytes:
    text = "x" * load.size
    if load.protocol == "json":
        return json.dumps({"text": text}).encode()
    # The length as a varint of three bytes.
    message = bytes([0x0A, load.size & 0x7F | 0x80, load.size >> 7 & 0x7F | 0x80, load.size >> 14]) + text.encode()
    return message if load.protocol == "connect" else b"\0" + len(message).to_bytes(4, "big") + message


def send(cluster: Cluster, load: Load, url: str, token: str, share: float) -> None:
    headers = [*HEADERS[load.protocol], "user-agent: shop/1.0"]
    command = [program(cluster.folder, "p2p-load"), f"{url}/{load.method}", f"--ca={cluster.certificate('ca')}"]
    command += [
        f"--calls={1 + int(load.calls * share)}",
        f"--in-flight={load.in_flight}",
        f"--messages={load.messages}",
    ]
    if load.caller == "token":
        headers.append(f"authorization: Bearer {token}")
    if load.caller == "certificate":
        command += ["--identity", cluster.certificate("admin"), cluster.key("admin")]
    if load.protocol == "json":
        command.append("--http1")
    done = subprocess.run(
        [*command, *(f"--header={header}" for header in headers)], input=body(load), capture_output=True
    )
    if done.returncode != 0:
        raise Trouble(f"{load}: {done.stderr.decode()}")


class Echo(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        while data := self.request.recv(1 << 16):
            self.request.sendall(data)


def send_tcp(port: int, share: float) -> None:
    for size, rounds in [(80, 300), (60_000, 100)] * (1 + int(10 * share)):
        with (
            socket.create_connection(("127.0.0.1", port), timeout=30) as connection,
            connection.makefile("rb") as reply,
        ):
            for _ in range(rounds):
                connection.sendall(bytes(size))
                if len(reply.read(size)) != size:
                    raise Trouble("the TCP connection ended early")


class Api(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # Buffered, so that a small response leaves in one piece.
    wbufsize = -1
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        content = self.rfile.read(int(self.headers.get("content-length", 0))) or bytes(700)
        self.send_response_only(200)
        self.send_header("date", self.date_time_string())
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def do_POST(self) -> None:
        self.do_GET()


def request(connection: HTTPConnection, content: bytes | None, more: dict[str, str]) -> None:
    headers = {"host": "shop.api.localhost", "user-agent": "shop/1.0", "accept": "application/json"}
    connection.request("POST" if content else "GET", "/orders?page=2", content, headers | more)
    response = connection.getresponse()
    if not response.read() or response.status != 200:
        raise Trouble(f"an HTTP request failed with {response.status}")


def send_http(port: int, share: float) -> None:
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        for content in ([None] * 14 + [bytes(300)] * 5 + [bytes(90_000)]) * (1 + int(80 * share)):
            request(connection, content, {})


def send_http_reconnecting(port: int, share: float) -> None:
    """A connection for each request, as of a script, or of a proxy that announces the close."""
    for content in [None, None, None, bytes(300)] * (1 + int(250 * share)):
        for more in [{}, {"connection": "close"}]:
            with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
                request(connection, content, more)


def services(cluster: Cluster, tcp_port: int, http_port: int) -> list[dict[str, object]]:
    """Starts the process behind them."""
    proto, port = Path(cluster.directory, "shop.proto"), free_ports(1)[0]
    proto.write_text(PROTO)
    cluster.run("echo", [program(cluster.folder, "p2p-echo"), f"127.0.0.1:{port}"]).await_port(port)
    grpc: dict[str, object] = {"upstream": f"http://127.0.0.1:{port}", "health": "tcp", "reflection": False}
    return [
        grpc | {"name": "shop.Stock", "proto": [str(proto)]},
        grpc | {"name": "shop.Plain"},
        {"name": "shop.cache", "upstream": f"tcp://127.0.0.1:{tcp_port}"},
        {"name": "shop.api", "protocol": "http", "upstream": f"http://127.0.0.1:{http_port}"},
    ]


def train(cluster: Cluster, binary: str, tcp_port: int, http_port: int, share: float) -> None:
    def start(name: str, **settings: object) -> Node:
        return cluster.start(name, binary, settings=settings).await_ready()

    grpc_port, cache_port, api_port = free_ports(3)
    listeners = [
        {"listen": f"127.0.0.1:{grpc_port}"},
        {"listen": f"127.0.0.1:{cache_port}", "service": "shop.cache"},
        {"listen": f"127.0.0.1:{api_port}", "service": "shop.api", "protocol": "http"},
    ]
    provided = services(cluster, tcp_port, http_port)
    nodes = {"entry": start("entry", listeners=listeners)}
    nodes |= {name: start(name, services=provided) for name in "ab"}
    cluster.apply(POLICY)
    token = cluster.p2pctl("token", "issue", "--subject=web", "--scope=shop.*")
    cluster.await_serving(len(provided))
    for load in MIX:
        url = f"http://127.0.0.1:{grpc_port}" if load.caller == "workload" else f"https://{nodes[load.at].address}"
        send(cluster, load, url, token, share)
        # A member comes and goes, and a node is scraped.
        start("visitor").stop()
        nodes[load.at].metrics_text()
    send_tcp(cache_port, share)
    ports = [grpc_port, api_port] * 4
    with ThreadPoolExecutor(len(ports)) as clients:
        list(clients.map(lambda port: send_http(port, share), ports))
        list(clients.map(lambda port: send_http_reconnecting(port, share), [grpc_port, api_port, api_port]))
    for node in nodes.values():
        # A process that is killed writes no profile.
        node.stop()
        if node.child.returncode != 0:
            raise Trouble(f"{node.name} exited with {node.child.returncode}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=os.path.abspath, help="folder of p2pctl, p2p-echo and p2p-load")
    parser.add_argument("node", type=os.path.abspath, help="the p2p-node to run")
    parser.add_argument("--share", type=float, default=1, help="make only this share of the calls")
    arguments = parser.parse_args()
    settings = {"rate_limit_overrides": [{"methods": ["shop.*"], "requests": 9_000_000, "burst": 50_000}]}
    with (
        socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo) as server,
        ThreadingHTTPServer(("127.0.0.1", 0), Api) as api,
        Cluster(arguments.binaries, ["entry", "a", "b", "visitor"], settings, "shop") as cluster,
    ):
        threading.Thread(target=server.serve_forever, daemon=True).start()
        threading.Thread(target=api.serve_forever, daemon=True).start()
        train(cluster, arguments.node, server.server_address[1], api.server_port, arguments.share)


if __name__ == "__main__":
    main_with(main)
