#!/usr/bin/env python3
"""Measures an HTTP service through a listener and two nodes, beside two haproxies and, with --envoy, two Envoys.

Prints a table: the CPU time that both proxies together take for a small request to nginx, on keep-alive connections,
with one connection per request, and behind another nginx. haproxy always shares its connections to the server among
clients, and the nodes only in the row with `share_connections`. The systems take turns; each figure is the median of
the rounds. Loopback only. Needs haproxy, h2load, and nginx or else apt-get.
"""

import argparse
import re
import statistics
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import envoy
import tcp
from harness import h2load, http_nodes, servers
from harness.nodes import Cluster, binaries
from harness.process import Process, Trouble, expect, free_ports, main_with, run

BODY = "x" * 100
HTTP_MODE = "mode http\n  http-reuse always"


def keep_alive(options: list[str], port: int, seconds: float) -> int:
    report = run(h2load.find(), "--h1", f"-D{seconds * 1000:.0f}ms", *options, f"http://127.0.0.1:{port}/a")
    succeeded = re.search(r" ([1-9]\d*) succeeded, 0 failed, 0 errored", report)
    if not succeeded:
        raise Trouble(f"not all requests succeeded:\n{report}")
    return int(succeeded[1])


def reconnect(port: int, seconds: float) -> int:
    """Like curl, and unlike h2load, closes each connection without announcing it."""
    end = time.monotonic() + seconds
    requests = 0
    while time.monotonic() < end:
        with closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
            connection.request("GET", "/a")
            expect(connection.getresponse().read().decode(), BODY, "the response")
        requests += 1
    return requests


def start_front(cluster: Cluster, listener: int) -> int:
    """Starts an nginx with default settings before `listener`: it sends HTTP/1.0, on a connection for each request."""
    port: int = free_ports(1)[0]
    servers.start_nginx(cluster, port, f"location / {{ proxy_pass http://127.0.0.1:{listener}; }}", f"front-{port}")
    return port


def cpu_microseconds(
    port: int, processes: Sequence[Process], load: Callable[[int, float], int], seconds: float
) -> float:
    """`load` returns the number of its requests."""
    before = sum(process.cpu_seconds() for process in processes)
    requests = load(port, seconds)
    spent: float = sum(process.cpu_seconds() for process in processes) - before
    return spent * 1e6 / requests


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, metavar="DIR", help="default: build them in the release profile")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.5, help="of each measurement")
    parser.add_argument("--envoy", metavar="FILE", help="compare with this Envoy, too")
    arguments = parser.parse_args()
    server, listener, shared_listener = free_ports(3)
    with Cluster(arguments.binaries or binaries(True), ["entry", "provider"]) as cluster:
        servers.start_nginx(cluster, server, f"keepalive_requests 1000000000; return 200 {BODY};")
        upstream = f"http://127.0.0.1:{server}"
        nodes = http_nodes.start(
            cluster,
            [
                {"listen": f"127.0.0.1:{listener}", "service": "bench-api", "protocol": "http"},
                {"listen": f"127.0.0.1:{shared_listener}", "service": "bench-shared", "protocol": "http"},
            ],
            provider=[
                {"name": "bench-api", "upstream": upstream},
                {"name": "bench-shared", "upstream": upstream, "share_connections": True},
            ],
        )
        ports, haproxies = tcp.start_haproxies(cluster, {"api": server}, 1000, HTTP_MODE)
        systems: list[tuple[int, Sequence[Process]]] = [(listener, [*nodes.values()]), (ports["api"], haproxies)]
        if arguments.envoy:
            pair = envoy.pair(arguments.envoy, cluster, server, "http")
            systems.append((pair.listener, pair.processes))
        body = Path(cluster.directory, "body")
        body.write_text(BODY)
        fronts = {port: start_front(cluster, port) for port, _ in systems}
        sharing = {port: port for port, _ in systems} | {listener: shared_listener}
        headers = [f"--header={name}: {value}" for name, value in http_nodes.ORDINARY_HEADERS.items()]
        tcp.print_heading("CPU per request, µs", arguments.envoy)
        loads: dict[str, Callable[[int, float], int]] = {
            "GET, 64 connections": partial(keep_alive, ["-c64"]),
            "GET with 14 headers, 64 connections": partial(keep_alive, ["-c64", *headers]),
            "POST, 64 connections": partial(keep_alive, ["-c64", f"--data={body}"]),
            "GET, one connection": partial(keep_alive, ["-c1"]),
            "GET, one connection per request": reconnect,
            "The same with `share_connections`": lambda port, seconds: reconnect(sharing[port], seconds),
            "GET, one connection to nginx in front": lambda port, seconds: keep_alive(["-c1"], fronts[port], seconds),
        }
        for description, load in loads.items():
            # The first round warms up.
            durations = [arguments.seconds] * (1 + arguments.rounds)
            rounds = [[cpu_microseconds(*system, load, seconds) for system in systems] for seconds in durations]
            tcp.print_row(description, *map(statistics.median, zip(*rounds[1:], strict=True)))


if __name__ == "__main__":
    main_with(main)
