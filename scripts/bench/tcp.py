#!/usr/bin/env python3
"""Measures a TCP service through a listener and two nodes, beside two haproxies and, with --envoy, two Envoys.

Prints a table: the throughput of one connection in each direction, the round trip of a Redis PING, what idle
connections cost, and how long they pause while a node restarts. The systems take turns; each speed is the median of the
rounds. Loopback only. Needs haproxy, and Redis or micromamba.
"""

import argparse
import csv
import os
import resource
import socket
import statistics
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import envoy
from harness import proxy_pairs, servers
from harness.nodes import Cluster, binaries
from harness.process import Process, Trouble, free_ports, main_with, run
from harness.service_manager import ServiceManager

HAPROXY = """global
  maxconn {connections}
defaults
  {mode}
  timeout connect 5s
  timeout client 1h
  timeout server 1h
"""
POLICY = f"""workloads: {{app: {{nodes: [entry], user: {os.geteuid()}}}}}
access: [{{methods: ["bench.*"], allow: ["workload:app"]}}]
providers: [{{services: ["bench.*"], nodes: [provider]}}]
"""
BLOCK = bytes(1 << 20)
MEBIBYTES = 1024
Ports = dict[str, int]


def start_nodes(
    cluster: Cluster, targets: Ports, managers: dict[str, ServiceManager] | None = None
) -> tuple[Ports, Sequence[Process]]:
    ports = dict(zip(targets, free_ports(len(targets)), strict=True))
    listeners = [{"listen": f"127.0.0.1:{port}", "service": f"bench.{name}"} for name, port in ports.items()]
    services = [
        {"name": f"bench.{name}", "upstream": f"tcp://127.0.0.1:{port}", "health": "none"}
        for name, port in targets.items()
    ]
    started = []
    for name, settings in ("entry", {"listeners": listeners}), ("provider", {"services": services}):
        started.append(cluster.start(name, settings=settings, before=managers[name].environment if managers else []))
        started[-1].await_ready()
    cluster.apply(POLICY)
    cluster.await_serving(len(targets))
    return ports, started


def start_haproxies(
    cluster: Cluster, targets: Ports, connections: int, mode: str = "mode tcp"
) -> tuple[Ports, Sequence[Process]]:
    pem = Path(cluster.directory, "both.pem")
    pem.write_text(Path(cluster.certificate("entry")).read_text() + Path(cluster.key("entry")).read_text())
    tls = f"ssl crt {pem} ca-file {cluster.certificate('ca')} verify required"
    started: list[Process] = []
    for bind, onward in (tls, ""), ("", tls):
        ports = dict(zip(targets, free_ports(len(targets)), strict=True))
        config = Path(cluster.directory, f"haproxy-{len(started)}")
        sections = (
            f"listen {name}\n  bind 127.0.0.1:{port} {bind}\n  server next 127.0.0.1:{targets[name]} {onward}\n"
            for name, port in ports.items()
        )
        config.write_text(HAPROXY.format(connections=connections + 100, mode=mode) + "".join(sections))
        started.append(cluster.run(config.name, [proxy_pairs.find("haproxy"), "-db", "-f", config]))
        started[-1].await_port([*ports.values()][-1])
        targets = ports
    return targets, started


def connect(port: int, server: socket.socket) -> tuple[socket.socket, socket.socket]:
    client = socket.create_connection(("127.0.0.1", port))
    client.sendall(b"?")
    accepted = server.accept()[0]
    accepted.recv(1)
    return client, accepted


def throughput(server: socket.socket, upload: bool, ports: Ports) -> float:
    client, accepted = connect(ports["bytes"], server)
    sender, receiver = (client, accepted) if upload else (accepted, client)

    def send() -> None:
        for _ in range(MEBIBYTES):
            sender.sendall(BLOCK)
        sender.shutdown(socket.SHUT_WR)

    with client, accepted:
        began, received, buffer = time.monotonic(), 0, bytearray(len(BLOCK))
        threading.Thread(target=send).start()
        while length := receiver.recv_into(buffer):
            received += length
        return received / len(BLOCK) / (time.monotonic() - began)


def round_trip(ports: Ports) -> float:
    options = ["-p", str(ports["redis"]), "-c", "1", "-n", "20000", "-t", "ping_mbulk", "--csv"]
    return 1e6 / float(next(csv.DictReader(run("redis-benchmark", *options).splitlines()))["rps"])


def idle_kilobytes(server: socket.socket, ports: Ports, processes: Sequence[Process], count: int) -> float:
    before = sum(process.rss_bytes() for process in processes)
    with ExitStack() as connections:
        for _ in range(count):
            for end in connect(ports["bytes"], server):
                connections.enter_context(end)
        return float(sum(process.rss_bytes() for process in processes) - before) / count / 1e3


def pause_ms(server: socket.socket, ports: Ports, manager: ServiceManager, node: Process, count: int) -> float:
    """From the last byte that passes one connection before a restart of `node`, until each has passed one after it."""
    with ExitStack() as open_sockets:
        connections = [tuple(map(open_sockets.enter_context, connect(ports["bytes"], server))) for _ in range(count)]
        stopping = threading.Thread(target=manager.stop_for_restart, args=[node])
        stopping.start()
        client, accepted = connections[0]
        accepted.settimeout(0.01)
        passed = time.monotonic()
        while stopping.is_alive():
            client.sendall(b"?")
            with suppress(TimeoutError):
                accepted.recv(100)
                passed = time.monotonic()
            time.sleep(0.01)
        manager.start_again(node)
        for _, accepted in connections:
            accepted.sendall(b"!")
        if any(client.recv(1) != b"!" for client, _ in connections):
            raise Trouble("a connection has ended")
        return 1e3 * (time.monotonic() - passed)


def print_heading(title: str, envoy_binary: str | None) -> None:
    competitors = [proxy_pairs.version("haproxy"), *([envoy.version(envoy_binary)] if envoy_binary else [])]
    print(f"| {title} | two nodes |", *(f"two of {competitor} | ratio |" for competitor in competitors))
    print("|---|---" * (1 + len(competitors)) + "|")


def print_row(description: str, ours: float, *competitors: float) -> None:
    print(
        f"| {description} | {ours:.0f} |",
        *(f"{theirs:.0f} | {ours / theirs:.2f} |" for theirs in competitors),
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, metavar="DIR", help="default: build them in the release profile")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--idle", type=int, default=10_000, metavar="CONNECTIONS")
    parser.add_argument("--resumed", type=int, default=5_000, metavar="CONNECTIONS")
    parser.add_argument("--envoy", metavar="FILE", help="compare with this Envoy, too")
    arguments = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    folder = arguments.binaries or binaries(True)
    # One client gets only a share of the limit.
    settings = {"connections_max": max(10_000, 2 * arguments.idle)}
    with Cluster(folder, ["entry", "provider"], settings) as cluster, socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(10)
        targets = {"bytes": server.getsockname()[1], "redis": servers.start_redis(cluster)}
        managers = {name: ServiceManager(Path(cluster.directory, f"{name}.notify")) for name in ("entry", "provider")}
        systems = [start_nodes(cluster, targets, managers), start_haproxies(cluster, targets, arguments.idle)]
        if arguments.envoy:
            pairs = {name: envoy.pair(arguments.envoy, cluster, port, "tcp") for name, port in targets.items()}
            systems.append(({name: pair.listener for name, pair in pairs.items()}, pairs["bytes"].processes))
        # First, or they would reuse the memory that transfers have left.
        costs = [idle_kilobytes(server, *system, arguments.idle) for system in systems]
        print_heading("", arguments.envoy)
        measures: dict[str, Callable[[Ports], float]] = {
            "upload, MiB/s": partial(throughput, server, True),
            "download, MiB/s": partial(throughput, server, False),
            "Redis round trip, µs": round_trip,
        }
        for description, measure in measures.items():
            rounds = [[measure(ports) for ports, _ in systems] for _ in range(arguments.rounds)]
            print_row(description, *map(statistics.median, zip(*rounds, strict=True)))
        print_row(f"memory of both for each of {arguments.idle:,} idle connections, KB", *costs)
        ports, nodes = systems[0]
        for node in nodes if arguments.resumed else []:
            outage = pause_ms(server, ports, managers[node.name], node, arguments.resumed)
            description = f"pause of {arguments.resumed:,} connections while the {node.name} node restarts, ms"
            print(f"| {description} | {outage:.0f} |" + " | |" * (len(systems) - 1))


if __name__ == "__main__":
    main_with(main)
