"""What the operator did, what each client saw, and whether the one explains the other."""

import json
import math
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

# Longer than any client pauses and then waits for a response.
HANG = 90
STREAMS = ("watch", "sql", "cache", "websocket")


@dataclass(frozen=True)
class Request:
    """A line of clients.py. `since` is when its connection was last known to work."""

    host: str
    user: str
    kind: str
    habit: str
    provider: str
    error: str
    opened: float
    since: float
    start: float
    end: float

    @property
    def is_on_stream(self) -> bool:
        """Whether it used a stream or TCP connection that was already open, and so is bound to `provider`."""
        return self.kind in STREAMS and bool(self.provider)

    @property
    def routed(self) -> float:
        """When its path was chosen."""
        return self.opened if self.is_on_stream else self.start


Selector = Callable[[Request], bool]


@dataclass
class Window:
    """Some requests, for some time."""

    reason: str
    selects: Selector
    start: float = field(default_factory=time.monotonic)
    end: float = math.inf

    def close(self) -> None:
        self.end = time.monotonic()

    def overlaps(self, request: Request) -> bool:
        since = request.since if request.is_on_stream else request.start
        return since <= self.end and request.end >= self.start and self.selects(request)

    def contains(self, request: Request) -> bool:
        return self.start <= request.start and request.end <= self.end and self.selects(request)


class Ledger:
    def __init__(self) -> None:
        self.origin = time.monotonic()
        self.requests: list[Request] = []
        # The last request of each running client, by host, user and KIND:HABIT.
        self.latest: dict[tuple[str, str, str], Request | None] = {}
        self.offsets: dict[tuple[str, str], int] = {}
        self.may_fail: list[Window] = []
        self.must_fail: list[Window] = []

    def clock(self, at: float) -> str:
        """Formats a monotonic time as the nodes' logs do."""
        return time.strftime("%H:%M:%S", time.gmtime(time.time() - time.monotonic() + at))

    def log(self, event: str) -> None:
        print(f"{self.clock(time.monotonic())} [{time.monotonic() - self.origin:3.0f} s] {event}", flush=True)

    def follow(self, host: str, user: str, clients: list[str]) -> None:
        self.offsets.setdefault((host, user), 0)
        self.latest |= {(host, user, client): None for client in clients}

    def unfollow(self, host: str, user: str) -> None:
        self.read()
        self.latest = {key: last for key, last in self.latest.items() if key[:2] != (host, user)}

    def read(self) -> None:
        for (host, user), offset in self.offsets.items():
            with Path(host, f"{user}.log").open("rb") as log:
                log.seek(offset)
                lines = log.read().split(b"\n")[:-1]
            self.offsets[host, user] += sum(len(line) + 1 for line in lines)
            for line in lines:
                if line.startswith(b"{"):
                    request = Request(host, user, **json.loads(line))
                    self.requests.append(request)
                    self.latest[host, user, f"{request.kind}:{request.habit}"] = request

    @contextmanager
    def tolerating(self, reason: str, selects: Selector) -> Iterator[None]:
        """Lets requests fail meanwhile. `reason` is a fault, or a limit that the manual states."""
        window = Window(reason, selects)
        self.may_fail.append(window)
        yield
        window.close()

    def forbid(self, reason: str, selects: Selector) -> Window:
        self.must_fail.append(Window(reason, selects))
        return self.must_fail[-1]

    def unsettled(self, since: float) -> list[str]:
        """Names the frequent clients that have not yet got what they should, in a request started after `since`."""
        self.read()
        return [
            f"{client} of {user}@{host}: {last and (last.error or 'no new request')}"
            for (host, user, client), last in self.latest.items()
            if client.endswith(("steady", "brief"))
            and not (
                last
                and last.start > since
                and bool(last.error) == any(window.contains(last) for window in self.must_fail)
            )
        ]

    def explain(self, failed: Request) -> str | None:
        return next((window.reason for window in self.must_fail + self.may_fail if window.overlaps(failed)), None)

    def violations(self) -> Iterator[str]:
        self.read()
        for request in sorted(self.requests, key=lambda request: request.end):
            if request.error:
                wrong = "" if self.explain(request) else request.error
            else:
                wrong = next(
                    (f"got through: {window.reason}" for window in self.must_fail if window.contains(request)), ""
                )
            if wrong:
                client = f"{request.kind}:{request.habit} of {request.user}@{request.host}"
                yield f"{self.clock(request.end)} {client}, last at {request.provider or 'none'}: {wrong}"
        for (host, user, client), last in self.latest.items():
            if time.monotonic() - (last.end if last else self.origin) > HANG:
                yield f"{client} of {user}@{host} hangs"

    def summary(self) -> Counter[str]:
        return Counter(
            f"failed: {self.explain(request) or 'NO REASON'}" if request.error else "succeeded"
            for request in self.requests
        )
