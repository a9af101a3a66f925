#!/usr/bin/env python3
"""What a change costs a node as its cluster grows. docs/benchmarks.md has the methods.

- crowd: one real node serves calls among thousands of synthetic members, whose signed records change.
- findings: the memory and connections of that node, a coordinator, while it is scraped.
- policy: what real nodes receive for one `p2pctl policy apply`.

Needs h2load. Loopback only; takes about ten minutes after the build.
"""

import argparse
import os
import resource
import signal
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from harness import h2load, proxy_pairs
from harness.bench import own_gossip
from harness.nodes import Cluster, Node, binaries, program
from harness.process import Process, Trouble, free_ports, main_with, wait_for
from harness.proxy_pairs import SERVICE

# Calls go to the node's own instance. The synthetic ones only lengthen the list that it is chosen from.
SPLIT = f"""routes:
  - methods: ["{SERVICE}/*"]
    split: [{{labels: {{release: blue}}, weight: 1}}, {{labels: {{release: green}}, weight: 0}}]
"""
CHANGES_PER_SECOND, CALLS_PER_SECOND, CONNECTIONS = 50, 2000, 4
FEW = 50
FINDINGS_ROUNDS = 3
DIALS = 'p2p_peer_dials_total{result="ok"}'
RECEIVED = 'p2p_gossip_bytes_total{direction="received"}'


def knows(node: Node, members: int) -> bool:
    return bool(node.alive() and node.metric("p2p_members", '{state="alive"}') == members)


@contextmanager
def among(folder: str, binary: str | None, members: int) -> Iterator[tuple[Node, Process]]:
    """A node that provides the echo service, and the process of so many members that it has joined."""
    with Cluster(folder, ["node"], proxy_pairs.SETTINGS) as cluster:
        port = free_ports(1)[0]
        cluster.run("echo", [program(folder, "p2p-echo"), f"127.0.0.1:{port}"])
        service = {"name": SERVICE, "upstream": f"http://127.0.0.1:{port}", "health": "tcp", "reflection": False}
        settings = {"services": [service | {"labels": {"release": "blue"}}]}
        single_node = cluster.start("node", binary, joins=False, settings=settings).await_ready()
        cluster.apply(SPLIT, single_node.address)
        single_node.stop()
        command = [program(folder, "p2p-crowd"), "bench", cluster.certificate("ca"), cluster.key("ca")]
        crowd = cluster.run("crowd", [*command, f"--members={members}", f"--rate={CHANGES_PER_SECOND}"])
        cluster.seed = wait_for(
            lambda: Path(crowd.log).read_text().strip() if crowd.alive() else "", "the members", 120
        )
        node = cluster.start("node", binary, settings=settings).await_ready()
        wait_for(partial(knows, node, members + 1), "the node knows all members", 120, interval=1)
        node.forget_connection()
        # It chooses its neighbours, and returns the memory that joining has taken.
        time.sleep(10)
        yield node, crowd


def busy(node: Node, seconds: float) -> float:
    before = node.cpu_seconds()
    time.sleep(seconds)
    return float(node.cpu_seconds() - before) / seconds


def calls(node: Node) -> tuple[float, float]:
    """The p99 and the node's CPU time per call, in microseconds."""
    rate = [f"--rps={CALLS_PER_SECOND // CONNECTIONS}"]
    load = h2load.Load(node.cluster.directory, node.address, CONNECTIONS, 32, method=f"/{SERVICE}/Get", more=rate)
    figures = load.measure(0.3, 3, {"node": node})
    return figures["p99_us"], figures["cpu_seconds_per_100k"]["node"] * 10


def crowd(arguments: argparse.Namespace, folder: str) -> None:
    for members in FEW, arguments.members:
        with among(folder, arguments.node, members) as (node, others):
            calm, changing, shares = [], [], []
            for _ in range(arguments.rounds):
                calm.append(calls(node))
                os.kill(others.pid, signal.SIGUSR1)
                changing.append(calls(node))
                shares.append(busy(node, 2))
                os.kill(others.pid, signal.SIGUSR1)
                time.sleep(0.5)
            if not knows(node, members + 1):
                raise Trouble("the node has lost members")
        p99, cpu = (statistics.median(column) for column in zip(*calm, strict=True))
        ratio = statistics.median(one[0] / other[0] for one, other in zip(changing, calm, strict=True))
        print(
            f"{members} members: changes take {statistics.median(shares):.1%} of a core; a call takes {cpu:.0f} us "
            f"of CPU time; p99 {p99:.0f} us, and {ratio:.2f} times that during changes"
        )


def findings(arguments: argparse.Namespace, folder: str) -> None:
    memory = {}
    for members in FEW, arguments.members:
        with among(folder, arguments.node, members) as (node, _):
            samples = []
            # The first scrape has started the rounds. A tenth more covers the rounds that run late.
            end = time.monotonic() + 1.1 * FINDINGS_ROUNDS * max(5, 0.02 * members)
            while time.monotonic() < end:
                samples.append(node.metrics())
                time.sleep(1)
            status = Path(f"/proc/{node.pid}/status").read_text()
            memory[members] = 1024 * int(status.partition("VmHWM:")[2].split()[0])
        reported = {name: value for name, value in samples[-1].items() if name.startswith("p2p_findings") and value}
        if list(reported.values()) != [1] or "instance_failing" not in str(reported):
            raise Trouble(f"the last member's failing instance should be the one finding: {reported}")
        usual = statistics.median(sample["process_resident_memory_bytes"] for sample in samples)
        print(
            f"{members} members: {usual / 1e6:.1f} MB, and {memory[members] / 1e6:.1f} MB at the peak; at most "
            f"{max(sample['process_open_fds'] for sample in samples):.0f} open files; {samples[-1][DIALS]:.0f} dials"
        )
    print(f"{(memory[arguments.members] - memory[FEW]) / (arguments.members - FEW) / 1000:.1f} KB per member")


def received(nodes: list[Node]) -> list[tuple[float, float]]:
    """The bytes of gossip that each node has received, and the messages with whole states among them."""

    def is_whole(sample: str) -> bool:
        return sample.startswith("p2p_gossip_frames_total") and '"received"' in sample and '"states"' in sample

    taken = own_gossip.scrape(nodes)
    return [(metrics[RECEIVED], sum(metrics[name] for name in metrics if is_whole(name))) for metrics, _ in taken]


def policy(arguments: argparse.Namespace, folder: str) -> None:
    for count in 16, 128:
        names = [f"node-{number:03}" for number in range(count)]
        with Cluster(folder, names, {"rate_limit_enabled": False}) as cluster:
            ports = free_ports(count)
            nodes = [cluster.start(name, arguments.node, port=port) for name, port in zip(names, ports, strict=True)]
            for node in nodes:
                node.await_ready(120)
                wait_for(partial(knows, node, count), "a cluster", 120, interval=0.5)
            time.sleep(15)
            for version in 1, 2:
                before, began = received(nodes), time.monotonic()
                cluster.apply(f"# {version}\n{SPLIT}")
                took = time.monotonic() - began
                time.sleep(1)
                grown = [
                    (now[0] - then[0], now[1] - then[1]) for now, then in zip(received(nodes), before, strict=True)
                ]
                print(
                    f"{count} nodes, version {version}: confirmed by all after {took:.2f} s; a node receives "
                    f"{statistics.median(growth[0] for growth in grown):,.0f} bytes (median), and at most "
                    f"{max(growth[1] for growth in grown):.0f} messages with whole states"
                )


def main() -> None:
    parts = {part.__name__: part for part in (crowd, findings, policy)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--members", type=int, default=5000, help="number of synthetic members (default 5000)")
    parser.add_argument("--rounds", type=int, default=5, help="rounds with and without changes (default 5)")
    parser.add_argument("--binaries", type=os.path.abspath, metavar="DIR", help="default: a release build")
    parser.add_argument("--node", type=os.path.abspath, metavar="FILE", help="another p2p-node to measure")
    arguments = parser.parse_args()
    if arguments.members <= FEW:
        parser.error(f"--members must be above {FEW}")
    folder = arguments.binaries or binaries(True, "--bins")
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    for name in [arguments.only] if arguments.only else parts:
        parts[name](arguments, folder)


if __name__ == "__main__":
    main_with(main)
