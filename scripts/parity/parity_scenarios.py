"""Makes a scenario from a seed. Themes and methods take turns, so that 40 consecutive seeds cover all of them."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

import grpc

from parity_call import KINDS, Plan
from parity_testbed import HOPS, Setup

KIB, MIB = 1 << 10, 1 << 20
# With the 5 bytes of its prefix, a message of 16,379 fills a frame, and one of 65,530 the initial window.
SIZES = [0, 1, 2, 100, 16_379, 16_380, 65_530, 65_537, 300_000, MIB]
ERRORS = [code.name for code in grpc.StatusCode if code.name != "OK"]


@dataclass(frozen=True)
class Scenario:
    theme: str
    setup: Setup
    # Each plan, and how many calls follow it. All run at once.
    calls: list[tuple[Plan, int]]
    # Seconds for which the link stalls as the calls start; too short to count as a failure of a node.
    stall: float = 0


def plan(random: Random, method: str, budget: int, sizes: list[int] = SIZES) -> Plan:
    """Returns a successful call with at most `budget` bytes in each direction."""

    def messages(kind: str) -> tuple[int, int]:
        size = random.choice([size for size in sizes if size <= budget])
        return min(random.choice([0, 1, 3, 10, 30]), budget // max(size, 1)) if kind == "stream" else 1, size

    requests, responses = map(messages, KINDS[method].split("_"))
    return Plan(
        method,
        requests,
        responses,
        responds_first=random.random() < 0.3,
        timeout=random.choice([None, 3600]),
        metadata_bytes=random.choice([0, 1, 32, 3000]),
        gzip=random.random() < 0.3,
    )


def flood(base: Plan, reader: str, count: int, size: int) -> Plan:
    """Returns a stream to a paused reader. Gzip would only keep it from backing up."""
    if reader == "server":
        method = "Chat" if base.method in ("Watch", "Chat") else "Upload"
        return replace(base, method=method, requests=(count, size), paused=reader, gzip=False)
    method = "Chat" if base.method in ("Upload", "Chat") else "Watch"
    return replace(base, method=method, responses=(count, size), paused=reader, gzip=False)


def large_messages(random: Random, method: str, setup: Setup) -> Scenario:
    calls = [(plan(random, method, 3 * MIB, [3 * MIB]), 1), (plan(random, method, MIB), 2)]
    return Scenario("large messages", setup, calls, stall=random.choice([0, 0.3]))


def concurrent_calls(random: Random, method: str, setup: Setup) -> Scenario:
    calls = [(plan(random, each, 70 * KIB), random.choice([1, 5, 20])) for each in (method, *KINDS)]
    return Scenario("concurrent calls", setup, calls, stall=random.choice([0, 0.3]))


def slow_ends(random: Random, method: str, setup: Setup) -> Scenario:
    slow = [
        replace(plan(random, method, MIB), send_delay=0.01),
        replace(plan(random, method, MIB), client_read_delay=0.01),
        replace(plan(random, method, MIB), server_read_delay=0.01),
        *(flood(plan(random, method, KIB), reader, 50, 60_000) for reader in ("client", "server")),
    ]
    return Scenario("slow ends", replace(setup, small_windows=random.random() < 0.5), [(each, 1) for each in slow])


def tiny_messages(random: Random, method: str, setup: Setup) -> Scenario:
    reader = "client" if method == "Watch" else "server"
    stream = flood(plan(random, method, KIB), reader, 500, random.choice([0, 2, 10]))
    if method == "Upload":
        # Enough frames to exceed limits on their number. Python is slow, so a preamble fills the windows further down,
        # and the server does not read them all.
        stream = replace(stream, requests=(25_000, 2), preamble=300_000, responds_after=500)
    return Scenario("tiny messages", replace(setup, small_windows=True), [(stream, 2)])


def server_errors(random: Random, method: str, setup: Setup) -> Scenario:
    failing = [replace(plan(random, method, 300_000), code=code) for code in random.sample(ERRORS, 8)]
    failing[:3] = [replace(each, responses=(0, 0)) for each in failing[:3]]
    return Scenario("server errors", setup, [(each, 1) for each in failing])


def early_responses(random: Random, method: str, setup: Setup) -> Scenario:
    calls = []
    for code in "OK", "OK", random.choice(ERRORS), random.choice(ERRORS):
        streams = KINDS[method].startswith("stream")
        requests = (100, random.choice([2, 60_000])) if streams else (1, random.choice([2, 300_000, 3 * MIB]))
        reads = random.choice([0, 2]) if streams else 0
        calls.append((replace(plan(random, method, 70 * KIB), requests=requests, responds_after=reads, code=code), 1))
    return Scenario("early responses", replace(setup, small_windows=random.random() < 0.5), calls)


def cancellations(random: Random, method: str, setup: Setup) -> Scenario:
    points = "at once", "at the server", "after a message"
    calls = [(replace(plan(random, method, 300_000), interrupt=point), random.choice([1, 10])) for point in points]
    return Scenario("cancellations", setup, calls, stall=random.choice([0, 0.3]))


def backed_up_cancellations(random: Random, method: str, setup: Setup) -> Scenario:
    stream = flood(plan(random, method, KIB), "client" if method == "Watch" else "server", 200, 60_000)
    # Before and after the response has started.
    streams = [stream, replace(stream, responses=(stream.responses[0] or 1, stream.responses[1]), responds_first=True)]
    calls = [(replace(each, interrupt="backed up"), random.choice([5, 15])) for each in streams]
    return Scenario("backed-up cancellations", replace(setup, small_windows=True), calls)


def deadlines(random: Random, method: str, setup: Setup) -> Scenario:
    expiring = [replace(plan(random, method, MIB), timeout=timeout) for timeout in (0.001, 0.05, 0.4)]
    expiring += [flood(expiring[-1], reader, 200, 60_000) for reader in ("client", "server")]
    return Scenario("deadlines", setup, [(replace(each, interrupt="deadline"), 2) for each in expiring])


def deadlines_in_a_stall(random: Random, method: str, setup: Setup) -> Scenario:
    expiring = replace(plan(random, method, 100), interrupt="deadline", timeout=0.25, metadata_bytes=0)
    return Scenario("deadlines in a stall", setup, [(expiring, random.choice([40, 80]))], stall=0.6)


THEMES: list[Callable[[Random, str, Setup], Scenario]] = [
    large_messages,
    concurrent_calls,
    slow_ends,
    tiny_messages,
    server_errors,
    early_responses,
    cancellations,
    backed_up_cancellations,
    deadlines,
    deadlines_in_a_stall,
]


def generate(seed: int) -> Scenario:
    random = Random(seed)
    turn, theme = divmod(seed, len(THEMES))
    token, schema = random.random() < 0.5, random.random() < 0.5
    setup = Setup(HOPS[(turn + theme) % len(HOPS)], random.choice([0, 2, 20, 50, 100]), token, schema)
    return THEMES[theme](random, list(KINDS)[turn % len(KINDS)], setup)
