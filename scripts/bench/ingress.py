#!/usr/bin/env python3
"""What a policy and the web protocols add to a call through two nodes, and how fast a policy is enforced.

Needs h2load and valgrind. docs/design/benchmarks.md has the method.
"""

import argparse
import contextlib
import json
import os
import statistics
import time
from functools import partial
from pathlib import Path
from typing import Any

from harness import h2load, instructions, proxy_pairs
from harness.nodes import Cluster, binaries, program
from harness.process import Trouble, free_ports, main_with, wait_for
from harness.proxy_pairs import SERVICE, Pair

MEDIA = {"gRPC": "application/grpc", "gRPC-Web": "application/grpc-web+proto", "Connect": "application/proto"}
CALLS = 30_000


def start(cluster: Cluster, counted: bool) -> Pair:
    port = free_ports(1)[0]
    cluster.run("echo", [program(cluster.folder, "p2p-echo"), f"127.0.0.1:{port}"])
    return proxy_pairs.nodes(cluster, port, None, counted=counted)


def load(cluster: Cluster, pair: Pair, protocol: str = "gRPC") -> Any:
    """Connect takes the envelope for a part of the message, which the service returns unread."""
    generator = h2load.Load(cluster.directory, pair.address, *instructions.AT, method=f"/{SERVICE}/Get")
    generator.command = [argument.replace(MEDIA["gRPC"], MEDIA[protocol]) for argument in generator.command]
    if generator.send(1, (1, 1), patience=instructions.PATIENCE)[1] < h2load.NAME_BYTES:
        raise Trouble(f"the call by {protocol} has failed")
    return generator


def policy(cluster: Cluster, rules: int, mark: int = 0) -> str:
    """The rule that decides is the last."""
    lines = [f"  - {{methods: ['team{number}.Service/*'], allow: [admin]}}" for number in range(1, rules)]
    path = Path(cluster.directory, "policy.yaml")
    lines.append(f"  - {{methods: ['{SERVICE}/*'], allow: [anonymous]}}")
    path.write_text("\n".join([f"# {mark}", "providers: [{services: ['*'], nodes: ['*']}]", "access:", *lines]))
    return str(path)


def enforces(nodes: list[Any], version: int) -> bool:
    return all(node.alive() and node.metric("p2p_policy_version") == version for node in nodes)


def both_enforce(cluster: Cluster) -> bool:
    """Not by /metrics, at which valgrind 3.19 aborts."""
    return bool(json.loads(cluster.p2pctl("policy", "get", "-o", "json"))["enforced"] == 2)


def protocols(folder: str) -> None:
    with Cluster(folder, ["entry", "provider"]) as cluster:
        pair = start(cluster, counted=False)
        micros: dict[str, list[float]] = {protocol: [] for protocol in MEDIA}
        for _ in range(7):
            for protocol, measured in micros.items():
                sender, before = load(cluster, pair, protocol), sum(process.cpu_seconds() for process in pair.processes)
                if sender.send(CALLS, (8, 32))[1] < CALLS * h2load.NAME_BYTES:
                    raise Trouble(f"calls by {protocol} have failed")
                measured.append((sum(process.cpu_seconds() for process in pair.processes) - before) * 1e6 / CALLS)
    for protocol, measured in micros.items():
        ratio = statistics.median(own / native for own, native in zip(measured, micros["gRPC"], strict=True))
        print(f"{protocol}: {statistics.median(measured):.0f} us of CPU time per call, {ratio:.2f} times gRPC")


def rules(folder: str) -> None:
    for count in 0, 1000:
        with Cluster(folder, ["entry", "provider"]) as cluster:
            pair = start(cluster, counted=True)
            if count:
                # Under valgrind, it may not spread within the 3 s that p2pctl waits.
                with contextlib.suppress(Trouble):
                    cluster.p2pctl("policy", "apply", policy(cluster, count))
                wait_for(partial(both_enforce, cluster), "the policy", instructions.PATIENCE, 1)
            print(
                f"{count} rules: {instructions.counted(load(cluster, pair), pair.processes):,.0f} instructions per call"
            )


def spread(folder: str) -> None:
    names = [f"n{number}" for number in range(16)]
    with Cluster(folder, names, {"rate_limit_enabled": False}) as cluster:
        nodes = [cluster.start(name).await_ready() for name in names]
        wait_for(
            lambda: all(list(node.states().values()) == ["alive"] * 16 for node in nodes), "a cluster", interval=0.5
        )
        seconds = []
        for version in range(1, 8):
            path, began = policy(cluster, 1000, version), time.monotonic()
            cluster.p2pctl("policy", "apply", path)
            wait_for(partial(enforces, nodes, version), "the policy")
            seconds.append(time.monotonic() - began)
            time.sleep(1)
        print(f"1000 rules on 16 nodes: {statistics.median(seconds):.2f} s, at most {max(seconds):.2f} s")
        request = Path(cluster.directory, "request.json")
        request.write_text(json.dumps({"document": "#" * 3_000_000, "baseVersion": 7}))
        began = time.monotonic()
        try:
            cluster.p2pctl("rpc", "call", "p2p.v1.PolicyService/ApplyPolicy", f"@{request}")
        except Trouble as refusal:
            print(f"3 MB are refused after {time.monotonic() - began:.2f} s: {refusal}")
        else:
            raise Trouble("a policy of 3 MB was accepted")


def main() -> None:
    parts = {part.__name__: part for part in (protocols, spread, rules)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--binaries", type=os.path.abspath, metavar="DIR", help="default: a release build")
    arguments = parser.parse_args()
    folder = arguments.binaries or binaries(True, "--bins")
    for name in [arguments.only] if arguments.only else parts:
        parts[name](folder)


if __name__ == "__main__":
    main_with(main)
