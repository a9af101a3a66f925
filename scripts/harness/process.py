"""Commands, child processes, ports and waiting. Standard library only."""

import contextlib
import itertools
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self, TypeVar

T = TypeVar("T")
ROOT = str(Path(__file__).resolve().parents[2])
# Maximum seconds to wait for a start or a state.
TIMEOUT = 30
# Clock ticks per second in /proc.
TICKS = os.sysconf("SC_CLK_TCK")
# Below the ephemeral range, where a connection or a bind to port 0 could take a port before its server listens.
PORTS = range(12_000, 18_000)
# Each worker of pytest-xdist has a share of its own.
WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
OWN_PORTS = PORTS[WORKER :: int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))]
UNUSED_PORTS = iter(random.sample(OWN_PORTS, len(OWN_PORTS)))


class Trouble(Exception):
    """An error that stops the script, with a message for its user."""


def run(*command: str | Path, cwd: str | Path | None = None) -> str:
    """Returns the output of a command that must succeed."""
    done = subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, text=True)
    if done.returncode != 0:
        raise Trouble(f"exit code {done.returncode}: {' '.join(map(str, command))}")
    return done.stdout.strip()


def expect(actual: object, wanted: object, description: str) -> None:
    if actual != wanted:
        raise Trouble(f"{description}: expected {wanted!r}, got {actual!r}")


def is_free(port: int) -> bool:
    with socket.socket() as probe, contextlib.suppress(OSError):
        probe.bind(("127.0.0.1", port))
        return True
    return False


def is_open(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def free_ports(count: int) -> list[int]:
    """Returns `count` ports that are currently free, and that earlier calls have not returned."""
    ports = list(itertools.islice(filter(is_free, UNUSED_PORTS), count))
    if len(ports) < count:
        raise Trouble(f"no {count} unused ports are left from {PORTS.start} to {PORTS.stop}")
    return ports


def wait_for(
    condition: Callable[[], T | None], description: str, timeout: float = TIMEOUT, interval: float = 0.02
) -> T:
    """Calls `condition` until it returns something truthy, and returns that."""
    start = time.monotonic()
    while not (result := condition()):
        waited = time.monotonic() - start
        if waited > timeout:
            raise Trouble(f"not within {timeout} s: {description}")
        # A long wait backs off, because polling an unoptimized node can take a whole core.
        time.sleep(max(interval, min(waited / 20, 0.5)))
    return result


class Process:
    """A child process whose output goes to a file."""

    def __init__(self, name: str, command: Sequence[str | Path], log: str | Path, cores: str | None = None) -> None:
        if cores is not None:
            command = ["taskset", "-c", cores, *command]
        self.name, self.log = name, log
        with open(log, "ab") as output:
            # Where this process's output begins.
            self.log_start = output.tell()
            self.child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        self.pid = self.child.pid

    def alive(self) -> bool:
        """Returns True, or raises an error with the end of the log."""
        if self.child.poll() is not None:
            with open(self.log, errors="replace") as log:
                raise Trouble(f"{self.name} has exited ({self.child.returncode}):\n{log.read()[-2000:]}")
        return True

    def await_port(self, port: int) -> Self:
        wait_for(lambda: self.alive() and is_open(port), f"{self.name} listens")
        return self

    def output(self) -> str:
        """Returns what this process has written, without what earlier ones wrote to the same log."""
        return Path(self.log).read_bytes()[self.log_start :].decode(errors="replace")

    def await_output(self, text: str, times: int = 1, timeout: float = TIMEOUT) -> Self:
        wait_for(lambda: self.alive() and self.output().count(text) >= times, f"{text!r} in {self.log}", timeout)
        return self

    def stop(self, how: signal.Signals = signal.SIGTERM, timeout: float = 30) -> None:
        if self.child.poll() is None:
            self.child.send_signal(how)
            try:
                self.child.wait(timeout)
            except subprocess.TimeoutExpired:
                self.child.kill()
                self.child.wait()

    def cpu_seconds(self) -> float:
        """Returns the user and system time so far (proc(5): fields 14 and 15)."""
        with open(f"/proc/{self.pid}/stat") as stat:
            fields = stat.read().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / TICKS

    def rss_bytes(self) -> int:
        with open(f"/proc/{self.pid}/status") as status:
            line = next(line for line in status if line.startswith("VmRSS:"))
        return int(line.split()[1]) * 1024


def main_with(main: Callable[[], int | None]) -> None:
    """Runs a script. Errors and Ctrl-C end it with one line instead of a traceback."""
    try:
        sys.exit(main())
    except Trouble as trouble:
        sys.exit(f"{os.path.basename(sys.argv[0])}: {trouble}")
    except KeyboardInterrupt:
        sys.exit(130)
