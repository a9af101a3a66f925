"""Samples each node, to see that its resources level off and that its credentials really run out."""

import json
import statistics
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from http.client import HTTPException

from company import Company
from host import Host
from nodes import Trouble

INTERVAL = 10
# How far the lowest of the last samples may exceed the usual one of the second quarter. A leak of one file, task or
# connection per node pair and renewal exceeds it. Series appear with each first error, and revocations are stored.
TOLERANCES = {
    "process_open_fds": 8,
    "p2p_connections": 6,
    "p2p_peer_connections": 6,
    "p2p_relay_tunnels": 6,
    "p2p_runtime_tasks": 30,
    "process_resident_memory_bytes": 12 << 20,
    "series": 100,
    "disk_bytes": 32 << 10,
    "disk_files": 4,
}
# The longest average time between two expiries: a dozen in ten minutes. A CA must outlast three signers.
PERIODS = {"certificate": 50, "token signer": 50, "CA": 150}


class Levels:
    def __init__(self, company: Company) -> None:
        self.company = company
        self.groups = {name: [host] for name, host in company.nodes.items() if host not in company.coordinators}
        # Tunnels move from one relay to the other.
        self.groups["the coordinators"] = company.coordinators
        self.start = time.monotonic()
        self.samples: dict[tuple[str, str], list[float]] = defaultdict(list)
        self.credentials: dict[tuple[str, str], set[object]] = defaultdict(set)
        self.sampler = threading.Thread(target=self.keep_sampling, daemon=True)
        self.sampler.start()

    def keep_sampling(self) -> None:
        while True:
            for group, hosts in self.groups.items():
                # A node may be down.
                with suppress(OSError, HTTPException, Trouble):
                    samples = [self.sample(host) for host in hosts]
                    for name in TOLERANCES:
                        self.samples[group, name].append(statistics.mean(it[name] for it in samples))
            time.sleep(INTERVAL)

    def sample(self, host: Host) -> dict[str, float]:
        metrics = host.metrics()
        sizes = [file.stat().st_size for folder in ("state", "etc/certs") for file in (host.folder / folder).iterdir()]
        series = sum("_bucket{" not in name for name in metrics)
        metrics |= {"series": series, "disk_bytes": sum(sizes), "disk_files": len(sizes)}
        self.credentials[host.name, "certificate"].add(metrics["p2p_certificate_expiry_timestamp_seconds"])
        if expiry := metrics.get("p2p_coordinator_ca_certificate_expiry_timestamp_seconds"):
            self.credentials[host.name, "CA"].add(expiry)
        if host in self.company.coordinators:
            signers = json.loads((host.folder / "state/identity_state.json").read_text())["token_signers"]
            self.credentials[host.name, "token signer"] |= {it["created_at"] for it in signers}
        return metrics

    def growth(self, group: str, name: str) -> float:
        samples = self.samples[group, name]
        quarter = max(len(samples) // 4, 1)
        return min(samples[-quarter:]) - statistics.median(samples[: 2 * quarter][-quarter:])

    def violations(self) -> Iterator[str]:
        if not self.sampler.is_alive():
            yield "sampling has failed"
            return
        for group in self.groups:
            for name, tolerance in TOLERANCES.items():
                if self.growth(group, name) > tolerance:
                    yield f"{name} of {group} keeps growing: {self.samples[group, name][::2]}"
        for (node, kind), seen in self.credentials.items():
            if len(seen) < (time.monotonic() - self.start) // PERIODS[kind]:
                yield f"the {kind} of {node} was replaced only {len(seen) - 1} times"

    def summary(self) -> Iterator[str]:
        for name in TOLERANCES:
            yield f"{max(self.growth(it, name) for it in self.groups):+9.0f} {name}, at the node where it grew most"
