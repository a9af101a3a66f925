#!/usr/bin/env python3
"""How long requests wait for busy servers: three entry nodes beside one haproxy, under the same random arrivals.

Needs haproxy. Listens on loopback only. docs/benchmarks.md has the method.
"""

import argparse
import asyncio
import json
import os
import random
import statistics
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

from harness.nodes import Cluster, binaries
from harness.process import free_ports, is_open, main_with, wait_for

ENTRIES = ["e1", "e2", "e3"]
SLOTS, LOAD, MEAN_SECONDS = 2, 0.8, 0.1
HAPROXY = """defaults
  mode http
  timeout connect 1s
  timeout client 1m
  timeout server 1m
  timeout queue 30s
listen work
  bind 127.0.0.1:{port}
  balance leastconn
"""


class Arrival(NamedTuple):
    at: float
    entry: int
    seconds: float


def draw_arrivals(count: int, instances: int, seed: int) -> list[Arrival]:
    """Poisson arrivals with exponential service times."""
    rng, now, arrivals = random.Random(seed), 0.0, []
    for _ in range(count):
        now += rng.expovariate(LOAD * instances * SLOTS / MEAN_SECONDS)
        arrivals.append(Arrival(now, rng.randrange(len(ENTRIES)), rng.expovariate(1 / MEAN_SECONDS)))
    return arrivals


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Responds to `GET /SECONDS` after that time."""
    try:
        head = await reader.readuntil(b"\r\n\r\n")
        await asyncio.sleep(float(head.split()[1][1:]))
        writer.write(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")
    except (asyncio.IncompleteReadError, ConnectionError):
        pass  # A health check only opens the port.
    writer.close()


async def request(port: int, arrival: Arrival) -> float:
    """The latency of one request, in milliseconds."""
    await asyncio.sleep(arrival.at)
    began = time.monotonic()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /%f HTTP/1.1\r\nhost: localhost\r\n\r\n" % arrival.seconds)
    head = await reader.readuntil(b"\r\n\r\n")
    writer.close()
    assert head.split()[1] == b"204", head
    return (time.monotonic() - began) * 1000


def start_nodes(cluster: Cluster, servers: list[int]) -> list[int]:
    """Returns the port of each entry node's listener."""
    ports: list[int] = free_ports(len(ENTRIES))
    entries = []
    for name, port in zip(ENTRIES, ports, strict=True):
        listeners = [{"listen": port, "service": "work", "protocol": "http"}]
        entries.append(cluster.start(name, settings={"listeners": listeners}).await_ready())
    for number, server in enumerate(servers):
        provider = cluster.start(f"w{number}").await_ready()
        flags = [f"--upstream=http://127.0.0.1:{server}", "--protocol=http", f"--max-concurrent={SLOTS}"]
        cluster.p2pctl("services", "register", "work", *flags, "--health=tcp", at=provider.address)
    workload = "--workload=app", f"--user={os.geteuid()}", f"--nodes={','.join(ENTRIES)}"
    cluster.p2pctl("policy", "allow", "work", *workload, "--providers=w*")
    document = cluster.p2pctl("policy", "get").partition("\nroutes:")[0]
    cluster.apply(document + '\nroutes: [{methods: ["*"], queue_timeout: 30s}]\n')

    def knows_all(address: str) -> bool:
        items = json.loads(cluster.p2pctl("services", "list", "-ojson", at=address))["items"]
        return [provider["state"] for item in items for provider in item["providers"]] == ["serving"] * len(servers)

    for entry in entries:
        wait_for(partial(knows_all, entry.address), f"{entry.name} knows the instances")
    return ports


def start_haproxy(cluster: Cluster, servers: list[int]) -> list[int]:
    """Returns its one port for each entry node."""
    port, config = free_ports(1)[0], Path(cluster.directory, "haproxy.cfg")
    lines = [f"  server s{server} 127.0.0.1:{server} maxconn {SLOTS}\n" for server in servers]
    config.write_text(HAPROXY.format(port=port) + "".join(lines))
    cluster.run("haproxy", ["haproxy", "-f", str(config)])
    wait_for(partial(is_open, port), "haproxy listens")
    return [port] * len(ENTRIES)


async def measure(cluster: Cluster, instances: int, arrivals: list[Arrival]) -> None:
    servers = [await asyncio.start_server(serve, "127.0.0.1", 0) for _ in range(instances)]
    server_ports = [server.sockets[0].getsockname()[1] for server in servers]
    print(f"| load balancer | {' | '.join(f'p90 at {entry}' for entry in ENTRIES)} |\n{'|---' * (len(ENTRIES) + 1)}|")
    for name, start in ("nodes", start_nodes), ("haproxy", start_haproxy):
        ports = await asyncio.to_thread(start, cluster, server_ports)
        latencies = await asyncio.gather(*(request(ports[arrival.entry], arrival) for arrival in arrivals))
        cells = []
        for entry in range(len(ENTRIES)):
            own = [took for took, arrival in zip(latencies, arrivals, strict=True) if arrival.entry == entry]
            cells.append(f"{statistics.quantiles(own, n=10)[-1]:.0f} ms")
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=os.path.abspath, metavar="DIR", help="default: a release build")
    parser.add_argument("--instances", type=int, default=2)
    parser.add_argument("--arrivals", type=int, default=2000)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    names = [*ENTRIES, *(f"w{number}" for number in range(arguments.instances))]
    arrivals = draw_arrivals(arguments.arrivals, arguments.instances, arguments.seed)
    with Cluster(arguments.binaries or binaries(True), names) as cluster:
        asyncio.run(measure(cluster, arguments.instances, arrivals))
    return 0


if __name__ == "__main__":
    main_with(main)
