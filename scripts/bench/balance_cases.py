"""The cases of scripts/bench/balance.py. Each gets a channel and fresh servers, and returns a cell of the table."""

import statistics
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any

import grpc

from balance_systems import SYSTEMS, Server, responds
from harness.nodes import Cluster
from harness.process import wait_for

# The server that responded, if any, and the seconds that it took.
Result = tuple[bytes | None, float]
THREE = ["w1", "w2", "w3"]


def load(channel: Any, seconds: float, rate: float, method: str = "Put", timeout: float = 1) -> list[Result]:
    """Starts calls at a fixed rate, however long they take."""
    results: list[Result] = []
    stub, began, count = channel.unary_unary(f"/bench.Work/{method}"), time.monotonic(), int(seconds * rate)

    def ended(started: float, call: Any) -> None:
        results.append((None if call.exception() else call.result(), time.monotonic() - started))

    for number in range(count):
        time.sleep(max(0, began + number / rate - time.monotonic()))
        stub.future(b"", timeout=timeout).add_done_callback(partial(ended, time.monotonic()))
    wait_for(lambda: len(results) == count, "the calls end")
    return results


def share(results: list[Result], server: bytes | None) -> str:
    return f"{sum(name == server for name, _ in results) / len(results) * 100:.0f} %"


def failing(channel: Any, servers: list[Server]) -> str:
    load(channel, 2, 20)
    servers[0].failure = grpc.StatusCode.INTERNAL
    load(channel, 5, 20)
    return share(load(channel, 15, 20), None)


def overloaded(channel: Any, _servers: list[Server]) -> str:
    return share(load(channel, 15, 90), None)


def light(channel: Any, servers: list[Server]) -> str:
    return share(load(channel, 10, 15), servers[0].name)


def busy(channel: Any, servers: list[Server]) -> str:
    results = load(channel, 25, 2.8, "Get", timeout=10)
    executions = sum(len(server.executions) for server in servers)
    return f"{executions / len(results):.2f}; {statistics.median(took for _, took in results):.1f} s"


def outage(channel: Any, servers: list[Server]) -> str:
    load(channel, 2, 100)
    for status in grpc.StatusCode.UNAVAILABLE, None:
        for server in servers:
            server.failure = status
        load(channel, 0.2, 100)
    results = load(channel, 10, 100)
    return ", ".join(share(results, server.name) for server in servers)


def watched(channel: Any, _servers: list[Server]) -> str:
    stream = channel.unary_stream("/bench.Work/Watch")(b"")
    provider = next(stream)
    return share(load(channel, 15, 20), provider)


def streams(channel: Any, servers: list[Server]) -> str:
    opened, streams_per_server = [], Counter[bytes]()
    for _ in range(150):
        opened.append(channel.unary_stream("/bench.Work/Watch")(b""))
        streams_per_server[next(opened[-1])] += 1
    return ", ".join(str(streams_per_server[server.name]) for server in servers)


def instances(channel: Any, servers: list[Server]) -> str:
    return share(load(channel, 10, 50), servers[-1].name)


# Its title, the host of each server, their workers, and the seconds that a call takes.
CASES: list[tuple[str, list[str], int, float, Callable[[Any, list[Server]], str]]] = [
    ("1 of 3 instances fails every call with INTERNAL: failed calls after the first 5 s", THREE, 64, 0.05, failing),
    ("the same on one host", ["w1"] * 3, 64, 0.05, failing),
    (
        "90 calls/s to 3 instances (1 is local) that handle 40 calls/s each: failed calls",
        ["entry", *THREE[1:]],
        4,
        0.1,
        overloaded,
    ),
    ("15 calls/s to 3 instances (1 is local): calls that stay on the local host", ["entry", *THREE[1:]], 4, 0.1, light),
    ("an idempotent method that takes 2 s, at 93 % load: executions per call; median latency", THREE, 2, 2, busy),
    ("all 3 instances fail for 0.2 s: each instance's share of the calls in the next 10 s", THREE, 64, 0.03, outage),
    ("1 of 2 instances has an open stream: that instance's share of the calls", THREE[:2], 64, 0.02, watched),
    ("150 streams to 3 instances: streams per instance", THREE, 200, 0, streams),
    (
        "one host has 3 instances and another has 1: the single instance's share of the calls",
        ["w1"] * 3 + ["w2"],
        64,
        0.01,
        instances,
    ),
]


def print_table(binaries: str) -> None:
    print(f"| case | {' | '.join(SYSTEMS)} |\n{'|---' * (len(SYSTEMS) + 1)}|")
    for title, hosts, workers, seconds, case in CASES:
        with ExitStack() as stack, ThreadPoolExecutor(len(SYSTEMS)) as pool:
            cluster, runs = stack.enter_context(Cluster(binaries, ["entry", *THREE])), []
            for connect in SYSTEMS.values():
                servers = [Server(number, host, workers, seconds) for number, host in enumerate(hosts)]
                for server in servers:
                    stack.callback(server.server.stop, 0)
                channel = connect(cluster, servers, stack)
                wait_for(partial(responds, channel), "the service responds")
                runs.append(partial(case, channel, servers))
            print(f"| {title} | {' | '.join(pool.map(lambda run: run(), runs))} |", flush=True)
