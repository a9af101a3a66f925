#!/usr/bin/env python3
"""Counts the instructions and atomic operations that two nodes need together for each kind of call, under one policy.

Unlike CPU time, the counts hardly depend on the machine's load. They leave out the kernel. Loopback only. Needs
valgrind and h2load; unpacks nginx and Redis in the target directory if they are missing.
"""

import argparse
import os
import shutil
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

from harness import h2load, instructions, proxy_pairs, servers
from harness.http_nodes import ORDINARY_HEADERS
from harness.instructions import PATIENCE
from harness.nodes import Cluster, Node, binaries, program
from harness.process import expect, free_ports, main_with
from harness.proxy_pairs import SERVICE

POLICY = f"""workloads: {{app: {{nodes: [entry], user: {os.geteuid()}}}}}
access: [{{methods: ["bench.*"], allow: [bench, "workload:app"]}}]
providers: [{{services: ["bench.*"], nodes: [provider]}}]
"""
BODY = "x" * 100
# One at a time, these take longer than the calls of h2load.
REQUESTS = 2000


def start_servers(cluster: Cluster) -> list[dict[str, object]]:
    grpc, http = free_ports(2)
    proto = Path(cluster.directory, "echo.proto")
    proto.write_text(proxy_pairs.PROTO)
    cluster.run("echo", [program(cluster.folder, "p2p-echo"), f"127.0.0.1:{grpc}"])
    servers.start_nginx(cluster, http, f"keepalive_requests 1000000000; return 200 {BODY};")
    schema: dict[str, object] = {"proto": [str(proto)], "health": "tcp", "reflection": False}
    api = {"upstream": f"http://127.0.0.1:{http}", "protocol": "http"}
    return [
        {"name": SERVICE, "upstream": f"http://127.0.0.1:{grpc}", **schema},
        {"name": "bench.api", **api},
        {"name": "bench.shared", "share_connections": True, **api},
        {"name": "bench.cache", "upstream": f"tcp://127.0.0.1:{servers.start_redis(cluster)}"},
    ]


def start_nodes(cluster: Cluster, listeners: list[dict[str, str]]) -> list[Node]:
    services = start_servers(cluster)
    nodes = []
    for name, own in ("entry", {"listeners": listeners}), ("provider", {"services": services}):
        nodes.append(cluster.start(name, settings=own, before=instructions.under_callgrind(cluster, name)))
        nodes[-1].await_ready(PATIENCE)
        nodes[-1].forget_connection()
    cluster.await_serving(len(services))
    cluster.apply(POLICY)
    return nodes


def send_grpc(cluster: Cluster, address: str, options: list[str], calls: int) -> None:
    load = h2load.Load(cluster.directory, address, 8, 32, None, f"/{SERVICE}/Get", BODY.encode(), options)
    expect(load.send(calls, load.at, patience=PATIENCE)[1], calls * (5 + len(BODY)), "the bytes of the responses")


def send_http(port: int, requests: int, reconnects: bool = False, headers: Mapping[str, str] | None = None) -> None:
    with closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE)) as connection:
        for _ in range(requests):
            connection.request("GET", "/a", headers=headers or {})
            expect(connection.getresponse().read().decode(), BODY, "the response")
            if reconnects:
                connection.close()


def send_tcp(port: int, round_trips: int) -> None:
    with socket.create_connection(("127.0.0.1", port), PATIENCE) as connection, connection.makefile("rb") as replies:
        for _ in range(round_trips):
            connection.sendall(b"PING\r\n")
            expect(replies.readline(), b"+PONG\r\n", "the reply")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, metavar="DIR", help="default: build them in the release profile")
    parser.add_argument("--profiles", type=Path, metavar="DIR", help="keep the files for callgrind_annotate here")
    parser.add_argument("--rows", type=int, nargs="+", metavar="NUMBER", help="only these, counted from 1")
    arguments = parser.parse_args()
    if not instructions.available():
        sys.exit(1)
    grpc, http, shared, tcp = free_ports(4)
    listeners = [
        {"listen": f"127.0.0.1:{grpc}"},
        {"listen": f"127.0.0.1:{http}", "service": "bench.api", "protocol": "http"},
        {"listen": f"127.0.0.1:{shared}", "service": "bench.shared", "protocol": "http"},
        {"listen": f"127.0.0.1:{tcp}", "service": "bench.cache"},
    ]
    # Valgrind runs one thread at a time, so more would only make the batches of calls vary.
    settings = proxy_pairs.SETTINGS | {"access": [], "call_threads": 1}
    with Cluster(arguments.binaries or binaries(True), ["entry", "provider"], settings) as cluster:
        nodes = start_nodes(cluster, listeners)
        token = cluster.p2pctl("token", "issue", "--subject=bench", f"--scope={SERVICE}/*", "--ttl=1h")
        bearer = [f"--header=authorization: Bearer {token}"]
        # h2load encodes `authorization` anew for each call, and refers to other headers by their index.
        indexed = [f"--header=p2p-authorization: Bearer {token}"]
        listener = f"http://127.0.0.1:{grpc}"
        loads: dict[str, Callable[[int], None]] = {
            "gRPC, a workload": partial(send_grpc, cluster, listener, []),
            "gRPC, a token at the same listener": partial(send_grpc, cluster, listener, bearer),
            "gRPC, a token at the TLS port": partial(send_grpc, cluster, nodes[0].address, bearer),
            "gRPC, a token there that HPACK has indexed": partial(send_grpc, cluster, nodes[0].address, indexed),
            "HTTP, a kept connection": partial(send_http, http),
            "HTTP, a kept connection, 14 headers": partial(send_http, http, headers=ORDINARY_HEADERS),
            "HTTP, a connection per request": partial(send_http, http, reconnects=True),
            "HTTP, the same with `share_connections`": partial(send_http, shared, reconnects=True),
            "TCP, a round trip": partial(send_tcp, tcp),
        }
        print("| call | instructions | atomic operations |\n|---|---|---|")
        for row, (description, send) in enumerate(loads.items(), 1):
            if arguments.rows and row not in arguments.rows:
                continue
            cost = instructions.per_request(send, nodes, instructions.CALLS if "gRPC" in description else REQUESTS)
            print(f"| {description} | {cost.instructions:,.0f} | {cost.atomic_operations:,.0f} |", flush=True)
            for node in nodes if arguments.profiles else []:
                shutil.copy(instructions.last_profile(node), arguments.profiles / f"{row}-{node.name}")


if __name__ == "__main__":
    main_with(main)
