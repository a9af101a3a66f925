"""Judges findings and alerts: silent during planned work, right about a fault, and silent again after it."""

import json
import math
import re
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPException

from harness.host import Host
from harness.process import Trouble, wait_for
from ledger import Ledger

INTERVAL = 2
# The time in which a fault must be named, and in which a finding or alert without a fault must clear.
TIMEOUT = 30
# Prometheus sees a change after a node's next refresh, a scrape and an evaluation.
ALERT_DELAY = 15
# A minute of the alerts' rules then still has two scrapes.
SPEED = 6
SECONDS = {"m": 60, "h": 3600, "d": 86400}
# The rules of these alerts look back five minutes, so they outlast repeated outages of a service by that long.
LOOKBACK = dict.fromkeys(("P2pMethodFails", "P2pServiceFlaps"), 5 * SECONDS["m"] / SPEED)


def speed_up(rules: str) -> str:
    """Shortens each `for:` and each range of Prometheus rules alike, so that alerts can fire within a rehearsal."""
    return re.sub(
        r"(for: |\[)(\d+)([mhd])\b", lambda match: f"{match[1]}{int(match[2]) * SECONDS[match[3]] // SPEED}s", rules
    )


@dataclass
class Alarm:
    """A finding or a firing alert, for as long as it was seen without a break."""

    kind: str
    subject: str
    is_alert: bool
    text: str
    start: float = 0
    end: float = 0


@dataclass
class Fault:
    """What may be blamed, and when."""

    subjects: tuple[str, ...]
    start: float
    end: float = math.inf


class Alarms:
    def __init__(self, ledger: Ledger, coordinators: list[Host], prometheus: Host) -> None:
        self.ledger = ledger
        self.coordinators = coordinators
        self.prometheus = prometheus
        self.history: list[Alarm] = []
        self.current: dict[tuple[str, str], Alarm] = {}
        self.faults: list[Fault] = []
        self.sampled_at = -math.inf

    def start(self) -> None:
        threading.Thread(target=self.keep_sampling, daemon=True).start()

    def keep_sampling(self) -> None:
        while True:
            for coordinator in self.coordinators:
                # One may be down.
                with suppress(OSError, HTTPException, Trouble):
                    self.record([*self.findings(coordinator), *self.alerts()])
                    break
            time.sleep(INTERVAL)

    def findings(self, host: Host) -> Iterator[Alarm]:
        for finding in json.loads(host.get("/health?stats"))["stats"]["findings"]:
            yield Alarm(finding["check"], finding["subject"], False, finding["what"])

    def alerts(self) -> Iterator[Alarm]:
        for alert in json.loads(self.prometheus.run("curl -fsS http://127.0.0.1:9090/api/v1/alerts"))["data"]["alerts"]:
            if alert["state"] == "firing":
                labels = alert["labels"]
                service = labels.get("service") or labels.get("method", "").partition("/")[0]
                subject = service or labels.get("node_id", "")
                yield Alarm(labels["alertname"], subject, True, alert["annotations"]["summary"])

    def record(self, alarms: list[Alarm]) -> None:
        self.sampled_at = time.monotonic()
        self.current = {
            (alarm.kind, alarm.subject): self.current.get((alarm.kind, alarm.subject), alarm) for alarm in alarms
        }
        for alarm in self.current.values():
            alarm.end = self.sampled_at
            if not alarm.start:
                alarm.start = self.sampled_at
                self.history.append(alarm)
                self.ledger.log(f"    {alarm.kind} {alarm.subject}: {alarm.text}")

    @contextmanager
    def fault(self, *subjects: str) -> Iterator[None]:
        """Lets alarms name these hosts and services meanwhile."""
        fault = Fault(subjects, time.monotonic())
        self.faults.append(fault)
        yield
        fault.end = time.monotonic()

    def await_finding(self, subject: str, *kinds: str, timeout: float = TIMEOUT) -> None:
        """Waits until the current fault is named."""
        start = self.faults[-1].start
        wait_for(
            lambda: any(
                alarm.subject == subject and alarm.kind in kinds and alarm.end > start for alarm in self.history
            ),
            f"{' or '.join(kinds)} names {subject}",
            max(start + timeout - time.monotonic(), INTERVAL),
            interval=0.2,
        )

    def await_alert(self, subject: str, name: str) -> None:
        self.await_finding(subject, name, timeout=TIMEOUT + SECONDS["m"] / SPEED + ALERT_DELAY)

    def has_cause(self, alarm: Alarm) -> bool:
        faults = (fault for fault in self.faults if alarm.subject in ("", *fault.subjects))
        return any(fault.start <= alarm.end and alarm.start <= fault.end + TIMEOUT for fault in faults)

    def is_due(self, alarm: Alarm) -> bool:
        """Whether it was brief, or a fault explains it. A finding may flicker once; an alert may not."""
        delay = LOOKBACK.get(alarm.kind, TIMEOUT) + ALERT_DELAY * alarm.is_alert
        until = -math.inf if alarm.is_alert else alarm.start + TIMEOUT
        for fault in self.faults:
            if alarm.subject in ("", *fault.subjects) and fault.start <= max(until, alarm.start):
                until = max(until, fault.end + delay)
        return alarm.end <= until

    def violations(self) -> Iterator[str]:
        # What the last operation has raised must clear, too.
        while self.current and all(map(self.is_due, self.current.values())) and self.is_sampling():
            time.sleep(1)
        if not self.is_sampling():
            yield "findings or alerts cannot be read"
        for alarm in self.history:
            if not self.is_due(alarm):
                when = f"{self.ledger.clock(alarm.start)} to {self.ledger.clock(alarm.end)}"
                yield f"{when} false alarm: {alarm.kind} {alarm.subject}: {alarm.text}"
        flickers = Counter(
            f"{alarm.kind} {alarm.subject}"
            for alarm in self.history
            if not alarm.is_alert and not self.has_cause(alarm)
        )
        yield from (
            f"a false finding came {count} times: {finding}" for finding, count in flickers.items() if count > 1
        )

    def is_sampling(self) -> bool:
        return time.monotonic() - self.sampled_at < TIMEOUT
