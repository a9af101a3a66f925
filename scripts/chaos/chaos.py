#!/usr/bin/env python3
"""Injects faults into the path grpcio client -> node -> node -> grpcio server, with default timeouts and limits.

  table [ROW...]   each fault once, in a fresh cluster; prints the table of docs/design/routing.md
  random           overlapping faults in five nodes, of which one provider stays healthy and reachable

Exit code 1 if a call fails that must not, or if a non-idempotent call is executed twice; the logs are kept then.
Runs in namespaces of its own. Needs unshare, iproute2 and nftables, and installs grpcio in the target directory.
"""

import argparse
import itertools
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

from harness import namespaces, released
from harness.nodes import binaries
from harness.process import Trouble, main_with, wait_for
from testbed import NODE_PORT, SERVICE, SERVICE_PORT, WORKERS, FaultyHost, prepare

Fault = AbstractContextManager[Any]
IDS = itertools.count()
# A call that takes longer was affected by the fault.
PROMPT_SECONDS = 0.5
FAULT_LOG = Path("faults.log")
# Covers the longest random fault and the recovery from it.
TIMELINE_SECONDS = 30


@dataclass
class Call:
    id: str
    entry: str
    method: str
    began: float
    future: Any
    ended: float = float("inf")

    @property
    def code(self) -> str:
        """Waits for the end of the call."""
        return str(self.future.code().name)


class Client:
    """A grpcio client without retries, at a host's node, or `direct` at its service."""

    def __init__(self, host: FaultyHost, direct: bool = False) -> None:
        import grpc

        options = [
            ("grpc.ssl_target_name_override", "localhost"),
            ("grpc.enable_retries", 0),
            ("grpc.enable_http_proxy", 0),
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.max_reconnect_backoff_ms", 200),
        ]
        files = (Path(f"{name}.pem").read_bytes() for name in ("ca_cert", "admin_key", "admin_cert"))
        if direct:
            self.channel = grpc.insecure_channel(f"{host.address}:{SERVICE_PORT}", options[1:])
        else:
            self.channel = grpc.secure_channel(
                f"{host.address}:{NODE_PORT}", grpc.ssl_channel_credentials(*files), options
            )
        self.entry = host.name
        self.calls: list[Call] = []

    def call(self, method: str, timeout: float = 5, work: float = 0, size: int = 0, node: str = "") -> Call:
        call_id = f"{method}-{next(IDS)}"
        request, began = f"{call_id} {work} {'x' * size}".encode(), time.time()
        metadata = [("p2p-target-node", node)] if node else []
        future = self.channel.unary_unary(f"/{SERVICE}/{method}").future(request, timeout, metadata)
        call = Call(call_id, self.entry, method, began, future)
        call.future.add_done_callback(lambda _: setattr(call, "ended", time.time()))
        self.calls.append(call)
        return call

    def reaches(self, provider: FaultyHost) -> bool:
        return self.call("Get", node=provider.name).code == "OK"

    def warm_up(self, hosts: list[FaultyHost]) -> "Client":
        for host in (host for host in hosts if "grpc" in host.processes):
            wait_for(partial(self.reaches, host), f"{host.name} serves", interval=0.2)
        self.calls.clear()
        return self

    @contextmanager
    def load(self, get_timeout: float, put_timeout: float) -> Iterator[None]:
        """Starts 20 calls of each method per second, whether or not earlier ones have ended."""
        stop = threading.Event()

        def work() -> None:
            while not stop.wait(0.05):
                self.call("Get", get_timeout)
                self.call("Put", put_timeout)

        thread = threading.Thread(target=work, daemon=True)
        thread.start()
        yield
        stop.set()
        thread.join()


@contextmanager
def slow_calls(client: Client, count: int, work: float = 0, size: int = 0) -> Iterator[None]:
    calls = [client.call("Put", 60, work, size) for _ in range(count)]
    yield
    verify(calls, {"Put"})


@contextmanager
def busy(host: FaultyHost, seconds: float) -> Iterator[None]:
    """Occupies all workers of the service, so that health checks queue."""
    log_fault(f"{host.name} workers are occupied for {seconds:.1f} s")
    client = Client(host, direct=True)
    for _ in range(WORKERS):
        client.call("Put", 60, seconds)
    yield


def cut(host: FaultyHost, other: FaultyHost) -> Fault:
    log_fault(f"{host.name} loses its link to {other.name}")
    return host.cut_from(other)


def saturated(entry: FaultyHost, _provider: FaultyHost) -> Fault:
    entry.run("tc qdisc add dev eth0 root tbf rate 4mbit burst 32kb latency 400ms")
    return slow_calls(Client(entry), 3, size=2_500_000)


@contextmanager
def pauses(entry: FaultyHost, provider: FaultyHost) -> Iterator[None]:
    for host, program in (provider, "node"), (provider, "grpc"), (entry, "node"):
        with host.frozen(program):
            time.sleep(1)
        time.sleep(2)
    yield


@contextmanager
def restarts(entry: FaultyHost, provider: FaultyHost) -> Iterator[None]:
    with provider.stopped("grpc"):
        with provider.stopped("node"):
            with entry.stopped("node"):
                time.sleep(1)
            time.sleep(3)
        time.sleep(3)
    yield


@dataclass
class Row:
    text: str
    # Gets the entry node's host, and that of the provider in its zone.
    fault: Callable[[FaultyHost, FaultyHost], Fault]
    sole: bool = False
    # The methods of which no call may fail.
    safe: str = "Get"
    timeout: float = 5


ROWS = {
    "link": Row("the link to the provider drops packets", lambda entry, provider: provider.cut_from(entry)),
    "firewall": Row(
        "a firewall forgets open connections", lambda entry, provider: provider.forgotten([entry]), sole=True
    ),
    "host": Row("the provider's host freezes", lambda _, provider: provider.frozen("node", "grpc")),
    "service": Row("the service hangs", lambda _, provider: provider.frozen("grpc")),
    "local": Row("the service beside the entry node hangs", lambda entry, _: entry.frozen("grpc")),
    "503": Row("the upstream returns HTTP 503", lambda _, provider: provider.returning_503()),
    "kill": Row("the provider's node is killed", lambda _, provider: provider.stopped("node")),
    "stop": Row(
        "the provider's node is stopped", lambda _, provider: provider.stopped("node", signal.SIGTERM), safe="Get Put"
    ),
    "restart": Row("nodes and service are killed, and start within 7 s", restarts, True, ""),
    "busy": Row(
        "all workers are busy for 20 s (40 s deadlines)", lambda _, provider: busy(provider, 20), True, "Get Put", 40
    ),
    "slow": Row("other calls take 20 s", lambda entry, _: slow_calls(Client(entry), 2, 20), True, "Get Put"),
    "hasty": Row(
        "another client has 1 ms deadlines", lambda entry, _: Client(entry).load(0.001, 0.001), True, "Get Put"
    ),
    "saturated": Row("uploads saturate a link of 4 Mbit/s", saturated, True, "Get Put"),
    "distant": Row("a round trip takes 300 ms", lambda *_: nullcontext(), True, "Get Put"),
    "pause": Row("each process pauses for 1 s in turn", pauses, True, "Get Put"),
}


def failures(calls: list[Call], method: str) -> str:
    codes = Counter(call.code for call in calls if call.method == method and call.code != "OK")
    return ", ".join(f"{count} {code}" for code, count in sorted(codes.items())) or "0"


def timestamp(seconds: float) -> str:
    """In UTC, like the logs of the nodes. Sorts by time."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")


def log_fault(text: str) -> None:
    with FAULT_LOG.open("a") as log:
        log.write(f"{timestamp(time.time())} {text}\n")


def print_timeline(calls: list[Call]) -> None:
    """Prints the calls among the faults that may have affected them."""
    lines = [f"{timestamp(c.began)} {c.id} at {c.entry}: {c.code} {c.future.details()}" for c in calls]
    spans = [(timestamp(c.began - TIMELINE_SECONDS), timestamp(min(c.ended, time.time()))) for c in calls]
    lines += [line for line in FAULT_LOG.read_text().splitlines() if any(start <= line <= end for start, end in spans)]
    print("\n".join(sorted(lines)), file=sys.stderr)


def verify(calls: list[Call], safe: set[str]) -> None:
    transient = {"OK", "UNAVAILABLE", "DEADLINE_EXCEEDED"}
    wrong = [call for call in calls if call.code not in ({"OK"} if call.method in safe else transient)]
    logs = "".join(log.read_text() for log in Path().glob("*/grpc.log"))
    executions = Counter(re.findall(r"executed (Put-\d+)", logs))
    duplicates = [call_id for call_id, count in executions.items() if count > 1]
    if wrong or duplicates or not executions:
        print_timeline(wrong[:10] + [call for call in calls if call.id in duplicates[:10]])
        twice = " ".join([f"{len(duplicates)} of {len(executions)} were executed twice", *duplicates[:10]])
        raise Trouble(f"{len(wrong)} calls failed that must not; {twice}")


def run_row(name: str) -> None:
    row = ROWS[name]
    prepare(3)
    entry, provider = FaultyHost(1, "a", name == "local"), FaultyHost(2, "a", True, name != "503", name == "distant")
    client = Client(entry).warm_up([entry, provider] + ([] if row.sole else [FaultyHost(3, "b", True)]))
    with ExitStack() as faults:
        with client.load(row.timeout, max(row.timeout, 15)):
            time.sleep(2)
            began = time.time()
            log_fault(row.text)
            faults.enter_context(row.fault(entry, provider))
            time.sleep(began + 22 - time.time())
        wait_for(lambda: all(call.ended < time.time() for call in client.calls), "all calls end", 60)
    calls = client.calls
    affected = [call.began - began for call in calls if call.code != "OK" or call.ended - call.began > PROMPT_SECONDS]
    slowest = max(call.ended - call.began for call in calls if call.method == "Get")
    cells = f"{max([0, *affected]):.1f} s", f"{slowest:.1f} s", failures(calls, "Get"), failures(calls, "Put")
    print(f"| {row.text}{'; sole provider' * row.sole} | {' | '.join(cells)} |")
    verify(calls, set(row.safe.split()))


def run_random(seconds: float, seed: int) -> None:
    prepare(5)
    # Calls enter at n1 and n2. The healthy provider, n5, is their last choice.
    hosts = [FaultyHost(number, "a" if number < 5 else "b", number > 1) for number in range(1, 6)]
    entries = hosts[:2]
    clients = [Client(entry).warm_up(hosts) for entry in entries]
    end = time.time() + seconds

    def torment(host: FaultyHost) -> int:
        rng, count = random.Random(f"{seed} {host.name}"), 0
        faults: dict[str, Callable[[], Fault]] = {
            "service hangs": lambda: host.frozen("grpc"),
            "service killed": lambda: host.stopped("grpc"),
            "service busy": lambda: busy(host, rng.uniform(1, 10)),
            "HTTP 503": host.returning_503,
            "link cut": lambda: cut(host, rng.choice([entry for entry in entries if entry != host])),
            "connections forgotten": lambda: host.forgotten([other for other in hosts[:4] if other != host]),
        }
        if host not in entries:
            faults["host frozen"] = lambda: host.frozen("node", "grpc")
            faults["node killed"] = lambda: host.stopped("node")
            faults["node stopped"] = lambda: host.stopped("node", signal.SIGTERM)
        while time.time() < end:
            name, duration = rng.choice(list(faults)), rng.choice([1, 3, 8, 15])
            log_fault(f"{host.name} {name} for {duration} s")
            with faults[name]():
                time.sleep(duration)
            time.sleep(rng.uniform(2, 10))
            count += 1
        return count

    with clients[0].load(5, 5), clients[1].load(5, 5), ThreadPoolExecutor() as pool:
        count = sum(pool.map(torment, hosts[1:4]))
    calls = clients[0].calls + clients[1].calls
    print(f"seed {seed}: {count} faults, {len(calls) // 2} calls of each method")
    print(f"failed idempotent calls: {failures(calls, 'Get')}; failed other calls: {failures(calls, 'Put')}")
    verify(calls, {"Get"})
    print(f"no duplicates; slowest idempotent call: {max(c.ended - c.began for c in calls if c.method == 'Get'):.1f} s")


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mode", choices=["table", "random"])
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"of the table (default: {' '.join(ROWS)})")
    parser.add_argument("--binaries", type=Path, metavar="DIR", help="default: build them in the release profile")
    parser.add_argument("--seconds", type=float, default=600, help="of random faults (default: 600)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    arguments = parser.parse_args()
    if unknown := set(arguments.rows) - set(ROWS):
        parser.error(f"unknown rows: {' '.join(unknown)}")
    if namespaces.is_inside():
        run_row(*arguments.rows) if arguments.rows else run_random(arguments.seconds, arguments.seed)
        return False
    released.enter_grpc_environment()
    os.environ["PATH"] = f"{Path(arguments.binaries or binaries(True)).resolve()}:{os.environ['PATH']}"
    isolated = partial(namespaces.rerun, stdout=subprocess.PIPE)
    if arguments.mode == "random":
        results = [isolated("random", f"--seconds={arguments.seconds}", f"--seed={arguments.seed}")]
    else:
        print("| fault | last affected call began after | slowest idempotent call | failed: idempotent | others |")
        print("|---|---|---|---|---|")
        with ThreadPoolExecutor(4) as pool:
            results = list(pool.map(partial(isolated, "table"), arguments.rows or ROWS))
    print("".join(result.stdout for result in results), end="")
    return any(result.returncode for result in results)


if __name__ == "__main__":
    main_with(main)
