"""What a short partition costs a cluster.

Half of the members run on each of two hosts. Needs root and nftables.
"""

import math
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from harness import namespaces
from harness.bench.members import MemberLog
from harness.bench.own_gossip import FIRST_PORT
from harness.bench.rival_gossip import Serf
from harness.nodes import Cluster
from harness.process import Trouble, wait_for

NODES = 64
HOSTS = {"west": f"{namespaces.SUBNET}.1", "east": f"{namespaces.SUBNET}.2"}
# The rest are seconds.
PARTITION = 6
# Until then, neighbours change, and the connections of the join are still open.
REST = 90
IDLE_WINDOW = 10
# A cluster is calm once all see all alive, and it has sent at most twice its idle traffic for this long.
CALM_WINDOW = 5
TIMEOUT = 90


@dataclass
class Members:
    pids: list[int]
    see_all_alive: Callable[[], bool]

    def cpu_seconds(self) -> float:
        # The clock ids of clock_getcpuclockid(3). The ticks in /proc are too coarse for idle processes.
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self.pids)

    def sent_bytes(self) -> int:
        tables = [Path(f"/proc/{pid}/net/dev").read_text() for pid in self.pids[: len(HOSTS)]]
        return sum(int(row.partition(":")[2].split()[8]) for table in tables for row in table.splitlines()[2:])


@cache
def create_hosts() -> None:
    namespaces.create_bridge()
    for name, address in HOSTS.items():
        namespaces.add_host(name, address)


def location(member: int) -> tuple[list[str], str]:
    """The prefix of a member's command, and its IP address."""
    name, address = list(HOSTS.items())[member % len(HOSTS)]
    return ["nsenter", f"--net=/run/netns/{name}"], address


def start_nodes(folder: str, stack: ExitStack) -> Members:
    names = [f"node-{number:03}" for number in range(NODES)]
    cluster = stack.enter_context(Cluster(folder, names, {"rate_limit_enabled": False, "log_format": "json"}))
    logs = []
    for number, name in enumerate(names):
        prefix, address = location(number)
        port = FIRST_PORT + number
        settings = {"bind_address": address, "advertise_addresses": [f"{address}:{port}"]}
        logs.append(MemberLog(cluster.start(name, port=port, before=prefix, settings=settings)))
        cluster.seed = f"{location(0)[1]}:{FIRST_PORT}"

    def see_all_alive() -> bool:
        for log in logs:
            log.read()
        return all(log.seen(names, "alive") for log in logs)

    return Members([log.node.pid for log in logs], see_all_alive)


def start_serf(create: Callable[[int, float], Serf], stack: ExitStack) -> Members:
    serf = stack.enter_context(create(NODES, TIMEOUT))
    serf.start(location)
    pids = [child.pid for child in serf.children.values()]
    return Members(pids, lambda: [state for state, _ in list(serf.known.values())].count("alive") == NODES**2)


def partition(members: Members) -> dict[str, float]:
    """Returns the seconds from the end of a partition until calm, and its costs beyond those of an idle cluster."""

    def sample(after: float) -> tuple[float, float, int]:
        time.sleep(after)
        return time.monotonic(), members.cpu_seconds(), members.sent_bytes()

    rested = sample(REST)
    cut = sample(IDLE_WINDOW)
    _, idle_cpu, idle_bytes = ((end - start) / IDLE_WINDOW for start, end in zip(rested, cut, strict=True))
    for host in HOSTS:
        namespaces.drop(host, "cut", "iifname eth0")
    time.sleep(PARTITION)
    for host in HOSTS:
        namespaces.on(host, "nft delete table ip cut")
    samples = [sample(0), *(sample(1) for _ in range(CALM_WINDOW))]
    calm = math.inf
    for _ in range(TIMEOUT):
        began, _, sent_before = samples[-1 - CALM_WINDOW]
        if samples[-1][2] - sent_before <= 2 * idle_bytes * CALM_WINDOW and members.see_all_alive():
            calm = began - samples[0][0]
            break
        samples.append(sample(1))
    took, cpu, sent = (end - start for start, end in zip(cut, samples[-1], strict=True))
    return {
        "calm": calm,
        "cpu_seconds": cpu - idle_cpu * took,
        "bytes": sent - idle_bytes * took,
        "idle_cores": idle_cpu,
    }


def measure(start: Callable[[ExitStack], Members]) -> dict[str, object]:
    try:
        create_hosts()
        with ExitStack() as stack:
            members = start(stack)
            wait_for(members.see_all_alive, "all members alive", 2 * TIMEOUT, interval=0.25)
            return {"partition": partition(members)}
    except (Trouble, OSError) as trouble:
        return {"trouble": str(trouble)}
