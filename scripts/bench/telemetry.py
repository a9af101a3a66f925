"""What metrics and traces cost a node. A part of run.py; docs/design/benchmarks.md has the method."""

import argparse
import json
import os
import statistics
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from harness import h2load, instructions
from harness.bench.tables import Table
from harness.nodes import Cluster, program
from harness.process import free_ports, run

Result = dict[str, Any]
# The share of calls that each node traces; None without a collector.
SHARES = {"untraced": None, "sampled": 0.01, "traced": 1}


def options(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--warmup", type=float, default=1)
    parser.add_argument("--no-instructions", action="store_true")
    return parser.parse_args(argv)


def measure(arguments: argparse.Namespace, folder: str) -> Iterator[Result]:
    cores = [str(core) for core in sorted(os.sched_getaffinity(0))]
    tested, others = cores[-1], ",".join(cores[:-1]) or None
    greeter, driver = (program(folder, "examples", name) for name in ("greeter", "bench"))
    collector = f"127.0.0.1:{free_ports(1)[0]}"

    def tracing(name: str) -> list[str]:
        sampler = ["OTEL_TRACES_SAMPLER=parentbased_traceidratio", f"OTEL_TRACES_SAMPLER_ARG={SHARES[name]}"]
        return ["env", f"OTEL_EXPORTER_OTLP_ENDPOINT=http://{collector}", *sampler] if SHARES[name] else []

    with Cluster(folder, [f"{name}:coordinator" for name in SHARES], h2load.OPEN) as cluster:
        cluster.run("collector", [driver, "collector", "--listen", collector], others)
        nodes = {name: cluster.start(name, greeter, tested, joins=False, before=tracing(name)) for name in SHARES}
        for node in nodes.values():
            node.await_ready()
        for number in range(arguments.rounds):
            for name, node in reversed(nodes.items()) if number % 2 else nodes.items():
                load = h2load.Load(cluster.directory, node.address, 8, 32, others)
                figures = load.measure(arguments.warmup, arguments.seconds, {name: node})
                yield {"kind": "node", "node": name, "cpu_us": figures["cpu_seconds_per_100k"][name] * 10}
        metrics = json.loads(run("taskset", "-c", tested, driver, "telemetry"))
        yield metrics | {"kind": "metrics", "bytes": len(nodes["untraced"].metrics_text()) + metrics["members_bytes"]}
        if not arguments.no_instructions and instructions.available():
            for name, node in nodes.items():
                node.stop()
                count = instructions.per_call(cluster, name, greeter, tracing(name))
                yield {"kind": "node", "node": name, "instructions": count}


class Results:
    def __init__(self) -> None:
        self.nodes: dict[str, list[Result]] = defaultdict(list)
        self.metrics: list[str] = []

    def add(self, result: Result) -> str:
        if result["kind"] == "node":
            self.nodes[result["node"]].append(result)
        else:
            scrape = f"{result['bytes'] / 1e3:.0f} KB and takes {result['scrape_ms']:.1f} ms"
            self.metrics = [f"With 1,000 members, a scrape returns {scrape}."]
        return json.dumps(result)

    def tables(self, markdown: bool) -> list[str]:
        table = Table("calls traced", "CPU us", "instructions")
        for name, results in self.nodes.items():
            figures = ([result[key] for result in results if key in result] for key in ("cpu_us", "instructions"))
            table.row(
                f"{SHARES[name] or 0:.0%}",
                *(f"{statistics.median(values):,.0f}" if values else "" for values in figures),
            )
        return [table.text(markdown), *self.metrics] if table.rows else []
