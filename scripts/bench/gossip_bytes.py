#!/usr/bin/env python3
"""What LZ4 saves of gossip: while nodes start, while their services change, and at rest.

Each node has three HTTP services. A change is a drain of one, or its end. The figures are the nodes' own counters
of what they have sent, and of what the same messages would take without compression. Loopback only; ten nodes take
about a minute after the build.
"""

import argparse
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from harness.bench.own_gossip import scrape
from harness.nodes import Cluster, Node, binaries
from harness.process import free_ports, main_with, wait_for

# Seconds in which the last news of a phase reaches all nodes.
SETTLE = 2


def services_of(index: int) -> list[str]:
    return [f"{kind}-{index % 4}" for kind in ("shop", "mail", "search")]


def start(cluster: Cluster, names: list[str], nodes: list[Node]) -> None:
    port = free_ports(1)[0]
    cluster.run(
        "server",
        [
            sys.executable,
            "-m",
            "http.server",
            "--bind=127.0.0.1",
            f"--directory={Path(cluster.directory, 'empty')}",
            str(port),
        ],
    )
    for index, name in enumerate(names):
        services = [
            {"name": service, "protocol": "http", "upstream": f"http://127.0.0.1:{port}"}
            for service in services_of(index)
        ]
        nodes.append(cluster.start(name, settings={"zone": f"zone-{index % 2}", "services": services}))
    wait_for(
        lambda: all(node.ready() and node.metric("p2p_members", '{state="alive"}') == len(names) for node in nodes),
        "all see all",
        120,
        interval=0.5,
    )
    for node in nodes:
        node.forget_connection()


def change(cluster: Cluster, nodes: list[Node]) -> None:
    for index, node in enumerate(nodes):
        for service in services_of(index):
            for verb in ("drain", "enable"):
                cluster.p2pctl("services", verb, service, at=node.address)


def totals(nodes: list[Node]) -> list[float]:
    """The bytes that the nodes have sent, without compression and with it. Both are from the same scrape."""
    scraped = [samples for samples, _ in scrape(nodes)]
    return [
        sum(metrics[f'p2p_gossip_{name}_total{{direction="sent"}}'] for metrics in scraped)
        for name in ("uncompressed_bytes", "bytes")
    ]


def measure(title: str, nodes: list[Node], phase: Callable[[], None]) -> None:
    before = totals(nodes)
    phase()
    time.sleep(SETTLE)
    plain, sent = (now - then for now, then in zip(totals(nodes), before, strict=True))
    saved = 100 * (1 - sent / plain)
    print(f"| {len(nodes)} | {title} | {plain / 1000:,.0f} KB | {sent / 1000:,.0f} KB | {saved:.0f} % |", flush=True)


def run() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[10], help="numbers of nodes (default 10)")
    parser.add_argument("--rest", type=float, default=30, help="seconds at rest (default 30)")
    parser.add_argument("--binaries", type=os.path.abspath, metavar="DIR", help="default: a release build")
    parser.add_argument("--no-build", action="store_true", help="use existing release binaries")
    arguments = parser.parse_args()
    folder = arguments.binaries or binaries(not arguments.no_build, "--bins")
    print("| nodes | phase | without LZ4 | sent | saved |\n|---|---|---|---|---|")
    for count in arguments.nodes:
        names = [f"node-{index}" for index in range(count)]
        nodes: list[Node] = []
        with Cluster(folder, names, {"rate_limit_enabled": False}) as cluster:
            measure("start", nodes, partial(start, cluster, names, nodes))
            measure("changes", nodes, partial(change, cluster, nodes))
            measure("at rest", nodes, partial(time.sleep, arguments.rest))


if __name__ == "__main__":
    main_with(run)
