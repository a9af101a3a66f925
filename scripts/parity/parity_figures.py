"""Measures time and memory, and prints them as Markdown tables. No figure decides pass or fail."""

import time
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

from harness.process import Trouble
from parity_call import Plan, wait_until_backed_up
from parity_outcome import Bystander
from parity_scenarios import KIB, MIB, flood
from parity_testbed import HOPS, Setup, Testbed

# A run that takes longer is not repeated: noise does not explain it.
SLOW_SECONDS = 3
FILL_SECONDS = 20
TINY = Plan(timeout=60)


def best_time(testbed: Testbed, setup: Setup, direct: bool, plan: Plan, beside: list[Plan]) -> float:
    times: list[float] = []
    with testbed.client(setup, direct) as client:
        client.status(TINY)
        while len(times) < 3 and max(times, default=0) < SLOW_SECONDS:
            others = [client.start(each) for each in beside]
            began = time.monotonic()
            if (status := client.status(plan)) != "OK":
                raise Trouble(f"{plan}: {status}")
            times.append(time.monotonic() - began)
            for call in others:
                call.read()
    return min(times)


def print_times(binaries: Path) -> None:
    """Compares grpcio's calls through two nodes with direct ones, without and with TLS.

    A forwarder delays one hop, and does not limit its bandwidth. Each time is the best of three on a warm connection.
    Streams are slower through nodes if all programs share few cores, because the nodes add two hops with TLS.
    """

    def row(testbed: Testbed, case: str, setup: Setup, plan: Plan, beside: int = 0) -> None:
        others = [replace(TINY, responses=(1, 60_000))] * beside
        paths = (setup, True), (replace(setup, direct_tls=True), True), (setup, False)
        times = plain, tls, routed = [best_time(testbed, *path, plan, others) for path in paths]
        hop = "relay" if testbed.relayed else setup.hop
        cells = [f"{seconds * 1000:.0f} ms" for seconds in times]
        if plan.method != "Get":
            cells = [f"{64 / seconds:.0f} MiB/s" for seconds in times]
        cells.append(f"{routed / plain:.2f}, {routed / tls:.2f}")
        print(f"| {case} | {setup.round_trip_ms} ms, {hop} | {' | '.join(cells)} |", flush=True)

    print(
        "| case | round trip, leg | direct | direct with TLS | through nodes | time ÷ both |\n|---|---|---|---|---|---|"
    )
    with Testbed(binaries, lasting=Setup("peer", 50)) as testbed:
        for name, size in ("100 KB", 100_000), ("3 MiB", 3 * MIB):
            row(testbed, f"response of {name}", Setup("peer", 50), replace(TINY, responses=(1, size)))
            row(testbed, f"request of {name}", Setup("peer", 50), replace(TINY, requests=(1, size)))
        row(testbed, "tiny call beside 100 responses of 60 KB", Setup("peer", 50), TINY, beside=100)
    for hop, relayed in [*((hop, False) for hop in HOPS), ("peer", True)]:
        for setup in Setup(hop, 50), Setup(hop, 100):
            with Testbed(binaries, relayed, setup) as testbed:
                for method, direction in ("Watch", "responses"), ("Upload", "requests"):
                    messages: dict[str, Any] = {direction: (256, 256 * KIB)}
                    row(testbed, f"256 {direction} of 256 KiB", setup, replace(TINY, method=method, **messages))


def stalled_row(testbed: Testbed, count: int, reader: str, size: int) -> bool:
    nodes = testbed.nodes["entry"], testbed.nodes["provider"]
    # The preamble fills the reader's small window, so that the rest piles up in the nodes instead of in this process.
    plan = flood(Plan(preamble=8 * KIB), reader, 10**9, size)
    with testbed.client(Setup("peer", 50, small_windows=True), direct=False) as client:
        # A new call would not notice the loss of the connection.
        bystander = Bystander(client)
        echo = bystander.send(bytes(1000))
        before = [node.rss_bytes() for node in nodes]
        calls = [client.start(plan) for _ in range(count)]
        try:
            backed_up = wait_until_backed_up(calls, 1, FILL_SECONDS)
            # Senders that are still busy would starve the other calls of this process's CPU time.
            for call in calls:
                call.requests.halted_until = call.responses.halted_until = call.ended_at_server
            sent = sum((call.requests if reader == "server" else call.responses).sent for call in calls)
            cells = ["uploads" if reader == "server" else "server streams", f"{size} B"]
            cells += [f"{sent}{'' if backed_up else ', still sending'}"]
            cells += [f"{(node.rss_bytes() - rss) / MIB:+.0f} MiB" for node, rss in zip(nodes, before, strict=True)]
            for node in nodes:
                gauges = [value for name, value in node.metrics().items() if name.split("{")[0] == "p2p_buffered_bytes"]
                cells.append(f"{sum(gauges) / MIB:.0f} MiB" if gauges else "absent")
            others = {client.status(Plan("Get", (1, each), (1, each), timeout=15)) for each in (2, 100_000)}
            if (reply := bystander.send(bytes(1000))) != echo:
                others.add(f"open stream: {reply}")
            states = Counter(call.rpc.details() if call.rpc.done() else "open" for call in calls)
            cells += ["; ".join(f"{number} {state}" for state, number in states.items()), "; ".join(sorted(others))]
            print(f"| {' | '.join(cells)} |", flush=True)
            return others == {"OK"}
        finally:
            bystander.requests.put(None)
            for call in calls:
                call.close()


def print_stalled(binaries: Path, count: int) -> bool:
    """Returns whether other calls succeeded beside each kind of stalled streams."""
    print("| streams | message | sent | entry's RSS | provider's RSS | entry buffers | provider buffers ", end="")
    print("| state | other calls |\n" + "|---" * 9 + "|")
    succeeded = True
    for reader in "client", "server":
        for size in 64 * KIB, 2:
            # New nodes, because an allocator keeps memory that was freed.
            with Testbed(binaries) as testbed:
                succeeded &= stalled_row(testbed, count, reader, size)
    return succeeded
