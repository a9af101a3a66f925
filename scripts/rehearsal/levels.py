"""Samples each node, to see that its resources level off and that its credentials really run out."""

import json
import os
import re
import statistics
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path

from company import CALL_THREADS_MAX, LARGE_HOSTS, Company
from harness.host import Host
from harness.process import Trouble

INTERVAL = 10
# How far the lowest of the last samples may exceed the usual one of the second quarter. A leak of one file or task
# per node pair and renewal exceeds it. Series appear with each first error, and revocations are stored.
TOLERANCES = {
    "process_open_fds": 8,
    "p2p_runtime_tasks": 30,
    # This finds leaks, and follows the allocator: a trimmed heap of glibc grows by about 5 MiB.
    "process_resident_memory_bytes": 8 << 20,
    "series": 100,
    "disk_bytes": 32 << 10,
    "disk_files": 4,
    # The journal swings by about 20 KiB between merges, since coordinators sign all revocations again at each renewal.
    "journal_bytes": 64 << 10,
}
# Pools fill on demand and empty when idle, so connections may grow at any time. Each adds this much to a tolerance.
CONNECTIONS = ["p2p_connections", "p2p_peer_connections", "p2p_relay_tunnels"]
CONNECTION_COSTS = {"process_open_fds": 1, "p2p_runtime_tasks": 6}
# A leaked connection is open at one node and in no pool of another, so only the sums over all nodes show it.
CLUSTER = "the cluster"
CLUSTER_TOLERANCES = {"connections outside pools": 24, "tunnels without a connection": 6}
# A pool's limits for one peer: a connection per call thread and one for gossip; connections for TCP services or legs.
CALL_THREADS = min(len(os.sched_getaffinity(0)), CALL_THREADS_MAX)
TCP_CONNECTIONS = 12
# The longest average time between two expiries: a dozen in ten minutes. A CA must outlast three signers.
PERIODS = {"certificate": 50, "token signer": 50, "CA": 150}
STARTED = "process_start_time_seconds"
# A process with fewer samples is still warming up in its second quarter.
SHORTEST_LIFE = 12
# Memory warms up for longer: glibc's arenas, one for each thread, take about five minutes to reach their size. So a
# young process rises by about this much per call thread without any leak, and does so again after each restart.
WARM_UP_PER_THREAD = {"process_resident_memory_bytes": 256 << 10}


def rise(samples: list[float]) -> float:
    quarter = max(len(samples) // 4, 1)
    return min(samples[-quarter:]) - statistics.median(samples[: 2 * quarter][-quarter:])


def call_threads(group: str) -> int:
    return CALL_THREADS_MAX if group in LARGE_HOSTS else CALL_THREADS


def disk_usage(folder: Path) -> dict[str, float]:
    files = [*(folder / "state").iterdir(), *(folder / "etc/certs").iterdir()]
    return {
        "disk_files": len(files),
        "disk_bytes": sum(file.stat().st_size for file in files if file.suffix != ".journal"),
        "journal_bytes": sum(file.stat().st_size for file in files if file.suffix == ".journal"),
    }


def labels(series: str) -> set[str]:
    return set(re.findall(r'\w+="(?:[^"\\]|\\.)*"', series))


class Series:
    """Counts the series of one host.

    A method's histogram appears with its first call, in each process anew. Such a series counts from the start if an
    earlier process had it and this one starts with all its label values. A value that comes later is always growth.
    """

    def __init__(self) -> None:
        self.known_series: set[str] = set()
        self.expected: dict[float, set[str]] = {}

    def count(self, metrics: dict[str, float]) -> int:
        names = {name for name in metrics if "_bucket{" not in name}
        started = metrics[STARTED]
        if started not in self.expected:
            initial = {label for name in names for label in labels(name)}
            self.expected[started] = {name for name in self.known_series if labels(name) and labels(name) <= initial}
        self.known_series |= names
        return len(names | self.expected[started])


class Levels:
    def __init__(self, company: Company) -> None:
        self.company = company
        self.groups = {name: [host] for name, host in company.nodes.items() if host not in company.coordinators}
        # Tunnels move from one relay to the other.
        self.groups["the coordinators"] = company.coordinators
        self.start = time.monotonic()
        self.samples: dict[tuple[str, str], list[float]] = defaultdict(list)
        self.credentials: dict[tuple[str, str], set[object]] = defaultdict(set)
        self.series: dict[str, Series] = defaultdict(Series)
        self.sampler = threading.Thread(target=self.keep_sampling, daemon=True)
        self.sampler.start()

    def keep_sampling(self) -> None:
        while True:
            sampled: list[dict[str, float]] = []
            for group, hosts in self.groups.items():
                # A node may be down.
                with suppress(OSError, HTTPException, Trouble):
                    samples = [self.sample(host) for host in hosts]
                    sampled += samples
                    for name in *TOLERANCES, *CONNECTIONS, STARTED:
                        self.samples[group, name].append(statistics.mean(sample[name] for sample in samples))
            if len(sampled) == sum(map(len, self.groups.values())):
                self.sample_cluster(sampled)
            time.sleep(INTERVAL)

    def sample_cluster(self, nodes: list[dict[str, float]]) -> None:
        def total(name: str) -> float:
            return sum(
                value for metrics in nodes for series, value in metrics.items() if series.partition("{")[0] == name
            )

        self.samples[CLUSTER, STARTED].append(total(STARTED))
        unpooled = total("p2p_connections") - total("p2p_peer_connections")
        self.samples[CLUSTER, "connections outside pools"].append(unpooled)
        unused = total("p2p_relay_tunnels") - total("p2p_peer_connections_relayed")
        self.samples[CLUSTER, "tunnels without a connection"].append(max(unused, 0))

    def pool_limit(self, group: str) -> int:
        tcp_peers = {*self.company.providers["db.orders"], *self.company.coordinators}
        return len(self.company.nodes) * (call_threads(group) + 1) + len(tcp_peers) * TCP_CONNECTIONS

    def tolerances(self, group: str) -> dict[str, float]:
        if group == CLUSTER:
            return dict(CLUSTER_TOLERANCES)
        added = sum(max(self.growth(group, name), 0) for name in CONNECTIONS)
        # Each thread also connects to a gRPC server on demand, which no metric above counts.
        added += CALL_THREADS_MAX if group in LARGE_HOSTS else 0
        return {name: base + added * CONNECTION_COSTS.get(name, 0) for name, base in TOLERANCES.items()}

    def sample(self, host: Host) -> dict[str, float]:
        metrics = host.metrics()
        series = self.series[host.name].count(metrics)
        metrics |= {"series": series, **disk_usage(host.folder)}
        self.credentials[host.name, "certificate"].add(metrics["p2p_certificate_expiry_timestamp_seconds"])
        if expiry := metrics.get("p2p_coordinator_ca_certificate_expiry_timestamp_seconds"):
            self.credentials[host.name, "CA"].add(expiry)
        if host in self.company.coordinators:
            signers = json.loads((host.folder / "state/identity_state.json").read_text())["token_signers"]
            self.credentials[host.name, "token signer"] |= {signer["created_at"] for signer in signers}
        return metrics

    def growth(self, group: str, name: str) -> float:
        """A restart frees what has leaked, so the lives of a process are also judged one by one."""
        samples = self.samples[group, name]
        lives: dict[float, list[float]] = defaultdict(list)
        for started, sample in zip(self.samples[group, STARTED], samples, strict=False):
            lives[started].append(sample)
        warm_up = WARM_UP_PER_THREAD.get(name, 0) * call_threads(group)
        rises = [rise(life) - warm_up for life in lives.values() if len(life) >= SHORTEST_LIFE]
        return max(rise(samples), sum(rises))

    def violations(self) -> Iterator[str]:
        if not self.sampler.is_alive():
            yield "sampling has failed"
            return
        for group in self.groups:
            if (most := max(self.samples[group, "p2p_peer_connections"])) > self.pool_limit(group):
                yield f"the pool of {group} had {most} connections, above its limit of {self.pool_limit(group)}"
        for group in *self.groups, CLUSTER:
            for name, tolerance in self.tolerances(group).items():
                growth = self.growth(group, name)
                if growth > tolerance:
                    samples = [round(value) for value in self.samples[group, name]]
                    yield f"{name} of {group} has grown by {growth:.0f}, more than {tolerance:.0f}: {samples}"
        for (node, kind), versions in self.credentials.items():
            if len(versions) < (time.monotonic() - self.start) // PERIODS[kind]:
                yield f"the {kind} of {node} was replaced only {len(versions) - 1} times"

    def summary(self) -> Iterator[str]:
        for name in TOLERANCES:
            yield f"{max(self.growth(node, name) for node in self.groups):+9.0f} {name}, at the node where it grew most"
        for name in CLUSTER_TOLERANCES:
            yield f"{self.growth(CLUSTER, name):+9.0f} {name}"
