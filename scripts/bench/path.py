"""The whole path of a call: client → proxy → proxy → service, for nodes, haproxy, nginx and Envoy.

A part of run.py; docs/benchmarks.md has the method.
"""

import argparse
import os
import statistics
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import envoy
import plot
from harness import h2load, instructions, proxy_pairs
from harness.bench.tables import Table
from harness.nodes import Cluster, program
from harness.process import Process, free_ports, wait_for
from harness.proxy_pairs import SERVICE, Pair

Result = dict[str, Any]
PACKAGE = "package, anonymous"
TOKEN = "package, token and policy"
AT_LISTENER = " at a listener"
WORKLOAD = f"package, workload and policy{AT_LISTENER}"
COMPETITORS = ["haproxy", "Envoy"]
# The first rows of the tables: each of ours, followed by the competitors to compare it with. Our variants come last.
FIRST_ROWS = [WORKLOAD, *(competitor + AT_LISTENER for competitor in COMPETITORS), TOKEN, *COMPETITORS, "nginx"]
# Bytes of a message, connections, and calls in flight on each.
LOADS = {
    "small": (100, 8, 32),
    "half": (100, 8, 32),
    "some": (100, 8, 2),
    "lone": (100, 1, 1),
    "large": (256 << 10, 2, 4),
}
WATCH_CONNECTIONS, WATCHES = 10, 10_000
# Heading, load and figure.
Column = tuple[str, str, str]
SMALL_CALLS = [("1 in flight", "lone", "cpu_us"), ("16", "some", "cpu_us"), ("256", "small", "cpu_us")]
CPU = [*SMALL_CALLS, ("256 KiB", "large", "cpu_us")]
LATENCY = ("1 in flight: p50 µs", "lone", "p50_us")
OTHERS = [
    LATENCY,
    ("256 in flight: calls/s", "small", "calls_per_second"),
    ("half load: p99 µs", "half", "p99_us"),
    ("idle: MB", "memory", "idle_mb"),
    (f"{WATCHES:,} streams: MB", "memory", "watched_mb"),
]


def options(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.6)
    parser.add_argument("--warmup", type=float, default=0.15)
    parser.add_argument("--no-instructions", action="store_true")
    parser.add_argument("--envoy")
    return parser.parse_args(argv)


def measure(arguments: argparse.Namespace, folder: str) -> Iterator[Result]:
    versions = [proxy_pairs.version(competitor) for competitor in ("haproxy", "nginx")]
    yield {"kind": "versions", "versions": versions + ([envoy.version(arguments.envoy)] if arguments.envoy else [])}
    for run in range(arguments.runs):
        for result in measure_run(arguments, folder, is_last=run + 1 == arguments.runs):
            yield result | {"run": run}


def measure_run(arguments: argparse.Namespace, folder: str, is_last: bool) -> Iterator[Result]:
    """With new processes. Memory and instructions hardly vary, so only the last run has them."""
    cores = [str(core) for core in sorted(os.sched_getaffinity(0))]
    tested, others = cores[-1], ",".join(cores[:-1]) or None
    with ExitStack() as stack:

        def cluster() -> Cluster:
            created: Cluster = stack.enter_context(Cluster(folder, ["entry", "provider"]))
            return created

        home, port = cluster(), free_ports(1)[0]
        service = home.run("echo", [program(folder, "p2p-echo"), f"127.0.0.1:{port}"], others).await_port(port)

        def load(pair: Pair, name: str, *more: str) -> h2load.Load:
            size, connections, in_flight = LOADS[name]
            method, body = f"/{SERVICE}/Get", b"x" * size
            more += tuple(f"--header={header}" for header in pair.headers)
            return h2load.Load(home.directory, pair.address, connections, in_flight, others, method, body, more)

        packaged = partial(proxy_pairs.nodes, service=port, binary=program(os.path.dirname(folder), "pgo", "p2p-node"))
        guarded = cluster()
        with_token = proxy_pairs.with_token(guarded, packaged(guarded, cores=tested))
        haproxy = proxy_pairs.competitor("haproxy", home, port, tested)
        envoys = envoy.pair(arguments.envoy, home, port, "grpc", tested) if arguments.envoy else None
        nginx = proxy_pairs.competitor("nginx", home, port, tested)
        # At the TLS port, the competitors get the same requests as the nodes. They pass the token on unchecked.
        same_requests = partial(replace, headers=with_token.headers)
        pairs = {
            f"haproxy{AT_LISTENER}": haproxy.at_listener(),
            WORKLOAD: with_token.at_listener(),
            **({f"Envoy{AT_LISTENER}": envoys.at_listener(), "Envoy": same_requests(envoys)} if envoys else {}),
            TOKEN: with_token,
            PACKAGE: packaged(home, cores=tested),
            "haproxy": same_requests(haproxy),
            f"{PACKAGE}, no schema": packaged(cluster(), cores=tested, schema=False),
            f"{PACKAGE}, not pinned": packaged(cluster(), cores=None),
            "`cargo build --release`": proxy_pairs.nodes(cluster(), port, tested),
            "nginx": same_requests(nginx),
        }
        for number in range(arguments.rounds):
            peak: dict[str, float] = {}
            for name in LOADS:
                for system, pair in reversed(pairs.items()) if number % 2 else pairs.items():
                    # h2load takes the rate of each connection.
                    rate = [f"--rps={peak[system] / 2 / LOADS[name][1]:.0f}"] if name == "half" else []
                    figures = load(pair, name, *rate).measure(
                        arguments.warmup, arguments.seconds, dict(enumerate(pair.processes))
                    )
                    peak.setdefault(system, figures["calls_per_second"])
                    cpu = figures.pop("cpu_seconds_per_100k")
                    yield figures | {"kind": "calls", "system": system, "load": name, "cpu_us": (cpu[0] + cpu[1]) * 10}
        if not is_last:
            return
        # New processes, because the others keep memory from their load.
        fresh = {
            PACKAGE: packaged(cluster(), cores=tested),
            "haproxy": proxy_pairs.competitor("haproxy", home, port, tested),
        }
        if arguments.envoy:
            fresh["Envoy"] = envoy.pair(arguments.envoy, home, port, "grpc", tested)
        for system, pair in fresh.items():
            yield {"kind": "calls", "system": system, "load": "memory"} | memory(pair, service, home.directory)
        if not arguments.no_instructions and instructions.available():
            pair = proxy_pairs.nodes(cluster(), port, tested, counted=True)
            yield {"kind": "instructions", "per_call": instructions.counted(load(pair, "small"), pair.processes)}


def memory(pair: Pair, service: Process, directory: str) -> Result:
    """Resident memory of both proxies, before and while streams that have had one message stay open."""

    def opened() -> int:
        return Path(service.log).read_text().count("open")

    idle, before = pair.rss_bytes(), opened()
    load = h2load.Load(directory, pair.address, 0, 0, method=f"/{SERVICE}/Watch")
    # Gradually: in a burst, haproxy dials a connection for each stream.
    streams = ["-n", WATCHES, "-c", WATCH_CONNECTIONS, "-m", WATCHES // WATCH_CONNECTIONS, "--rps", 100]
    with subprocess.Popen([*load.command, *map(str, streams), load.url], stdout=subprocess.DEVNULL) as client:
        try:
            wait_for(lambda: opened() >= before + WATCHES, "all streams are open", interval=1)
            return {"idle_mb": idle / 1e6, "watched_mb": pair.rss_bytes() / 1e6}
        finally:
            client.kill()


class Results:
    def __init__(self) -> None:
        self.rounds: dict[tuple[str, str], list[Result]] = defaultdict(list)
        self.instructions: float | None = None

    def add(self, result: Result) -> str:
        if result["kind"] == "instructions":
            self.instructions = result["per_call"]
            return f"{self.instructions:,.0f} instructions per call"
        self.rounds[result["system"], result["load"]].append(result)
        figures = (f"{heading} {result[key]:,.0f}" for heading, load, key in CPU + OTHERS if load == result["load"])
        return f"{result['system']:26} {', '.join(figures)}"

    def ratio(self, system: str, other: str, load: str, key: str) -> str:
        """The median of the runs' medians. Ratios are per round, so that slow changes of the machine cancel out."""
        rounds = zip(self.rounds.get((system, load), []), self.rounds.get((other, load), []), strict=False)
        runs: dict[int, list[float]] = defaultdict(list)
        for ours, theirs in rounds:
            runs[ours.get("run", 0)].append(ours[key] / theirs[key])
        return f"{statistics.median(statistics.median(ratios) for ratios in runs.values()):.2f}" if runs else ""

    def median(self, system: str, load: str, key: str) -> float | None:
        figures = [float(measured[key]) for measured in self.rounds.get((system, load), [])]
        return statistics.median(figures) if figures else None

    def figures(self, title: str, columns: list[Column]) -> Table:
        table = Table(title, *(column[0] for column in columns))
        measured = [system for system, _ in self.rounds]
        first = [system for system in FIRST_ROWS if system in measured]
        for system in dict.fromkeys(first + measured):
            medians = (self.median(system, *column[1:]) for column in columns)
            table.row(system, *("" if median is None else f"{median:,.0f}" for median in medians))
        return table

    def ratios(self) -> Table:
        table = Table("CPU time of the package", *(column[0] for column in CPU), "latency, 1 in flight")
        for caller, system, suffix in ("a workload", WORKLOAD, AT_LISTENER), ("a token", TOKEN, ""):
            for competitor in COMPETITORS:
                cells = [self.ratio(system, competitor + suffix, *column[1:]) for column in [*CPU, LATENCY]]
                if any(cells):
                    table.row(f"{caller} ÷ {competitor}", *cells)
        return table

    def draw(self, directory: str) -> None:
        lines = {
            f"÷ {competitor}": [
                float(ratio)
                for column in SMALL_CALLS
                if (ratio := self.ratio(WORKLOAD, competitor + AT_LISTENER, *column[1:]))
            ]
            for competitor in COMPETITORS
        }
        steps = [str(LOADS[load][1] * LOADS[load][2]) for _, load, _ in SMALL_CALLS]
        title = "CPU time per small gRPC call, as a multiple of a rival's (less is better)"
        Path(directory, "images").mkdir(exist_ok=True)
        Path(directory, "images", "cpu.svg").write_text(plot.svg(title, "calls in flight", steps, lines))

    def tables(self, markdown: bool) -> list[str]:
        tables = [self.ratios(), self.figures("CPU time per call, µs", CPU), self.figures("pair of", OTHERS)]
        texts = [table.text(markdown) for table in tables if table.rows]
        if ratio := self.ratio(TOKEN, PACKAGE, "small", "cpu_us"):
            texts.append(
                f"With 256 calls in flight, a call with an access token takes {ratio} times the CPU time "
                "of an anonymous call."
            )
        # This count is for contributors, so it stays out of the page. docs/design/benchmarks.md quotes it.
        if self.instructions and not markdown:
            texts.append(
                f"Both nodes of the plain build together take {self.instructions:,.0f} instructions per small call."
            )
        return texts
