"""Two coordinators and a worker, each with its own wall clock."""

import json
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from harness import faketime
from harness.nodes import Cluster, Node
from harness.process import Trouble, free_ports, wait_for

SETTINGS = {
    "rate_limit_enabled": False,
    "state_autosave_interval": "200ms",
    "log_level": "info",
    "gossip_interval_min": 1,
}
HOUR, DAY = 3600, 86_400
# Longer than a certificate of `certs generate` is valid, and longer than a day, beyond which nodes refuse epochs
# from the future.
BEYOND = 400 * DAY
# Seconds that a clock stays wrong: longer than the intervals for saving, cleaning up, renewing certificates, and
# suspecting members.
WRONG = 22
TIMEOUT = 60


class Clocks:
    """The wall clock of each node, in a file that libfaketime reads each time."""

    def __init__(self, directory: str) -> None:
        self.directory = directory

    def file(self, name: str) -> str:
        return os.path.join(self.directory, f"{name}.clock")

    def set(self, name: str, seconds: int) -> None:
        with open(self.file(name) + ".new", "w") as file:
            file.write(f"{seconds:+d}s\n")
        os.replace(file.name, self.file(name))

    def before(self, name: str) -> list[str]:
        return faketime.prefix(FAKETIME_TIMESTAMP_FILE=self.file(name), FAKETIME_NO_CACHE="1")


class Campaign:
    def __init__(self, cluster: Cluster, clocks: Clocks) -> None:
        self.cluster = cluster
        self.clocks = clocks
        self.nodes: dict[str, Node] = {}
        self.revoked: set[str] = set()
        self.ports = dict(zip(["c1", "c2", "w1"], free_ports(3), strict=True))
        for name in self.ports:
            clocks.set(name, 0)
            self.start(name)

    def start(self, name: str) -> None:
        port, before = self.ports[name], self.clocks.before(name)
        self.nodes[name] = self.cluster.start(name, port=port, before=before)

    def kill(self, name: str) -> None:
        node = self.nodes[name]
        node.alive()
        node.forget_connection()
        os.kill(node.pid, signal.SIGKILL)
        node.child.wait()

    def end(self, name: str) -> None:
        """Stops a node that was started with a wrong clock, unless it refused to run with that."""
        if self.nodes[name].child.poll() is None:
            return self.kill(name)
        with open(self.nodes[name].log, errors="replace") as log:
            last = log.readlines()[-1]
        if self.nodes[name].child.returncode != 1 or "check both clocks" not in last:
            raise Trouble(f"{name} has exited: {last}")

    def revoke_at(self, address: str, *selection: str) -> None:
        """Accepts exit code 6: members do not confirm a revocation from a coordinator whose clock is ahead."""
        done = self.cluster.attempt("token", "revoke", *selection, at=address)
        if done.returncode not in (0, 6):
            raise Trouble(f"p2pctl token revoke exited with {done.returncode}: {done.stderr.strip()}")

    def revoke(self, name: str, number: int) -> None:
        """Revokes a token by its id, which is kept for 30 days, and a token that would be valid for an hour."""
        at, jti = self.nodes[name].address, f"{name}-{number}"
        self.revoke_at(at, "--jti", jti)
        token = self.cluster.p2pctl("token", "issue", "--subject", "somebody", "--scope", "*", "--ttl", "1h", at=at)
        inspected = json.loads(self.cluster.p2pctl("token", "inspect", token, "-o", "json", at=at))
        self.revoke_at(at, "--token", token)
        self.revoked |= {jti, inspected["claims"]["jti"]}

    def missing(self, names: list[str]) -> str | None:
        """Describes what is wrong among these nodes; None if they all see each other alive."""
        for name in names:
            node = self.nodes[name]
            node.alive()
            try:
                states = node.states()
            except OSError as error:
                return f"{name} does not answer: {error}"
            for other in names:
                if states.get(other) != "alive":
                    return f"{name} sees {other} as {states.get(other)}"
        return None

    def lacking(self, names: list[str]) -> str | None:
        """Describes a forgotten revocation, or a node that cannot be reached through another, if any."""
        for name in names:
            try:
                listed = self.cluster.p2pctl(
                    "rpc", "call", "p2p.v1.AuthService/ListRevocations", at=self.nodes[name].address
                )
            except Trouble as trouble:
                return f"{name}: {trouble}"
            lost = [jti for jti in self.revoked if f'"{jti}"' not in listed]
            if lost:
                return f"{name} has forgotten {lost}"
            if name.startswith("c"):
                try:
                    token = self.cluster.p2pctl(
                        "token",
                        "issue",
                        "--subject",
                        "anybody",
                        "--scope",
                        "p2p.v1.ClusterService/*",
                        at=self.nodes[name].address,
                    )
                    self.cluster.p2pctl("--token", token, "cluster", "nodes", at=self.nodes["w1"].address)
                except Trouble as trouble:
                    return f"a token of {name}: {trouble}"
            for through in names:
                at = self.nodes[through].address
                try:
                    self.cluster.p2pctl("rpc", "call", "p2p.v1.SystemService/GetInfo", "--node", name, at=at)
                except Trouble as trouble:
                    return f"{name} through {through}: {trouble}"
        return None

    def jump(self, name: str, seconds: int, restart: bool) -> None:
        """Makes a clock jump and corrects it."""
        days, hours = divmod(abs(seconds) // HOUR, 24)
        how_far = f"{days} days" if days else f"{hours} h"
        description = f"{name} {how_far} {'ahead' if seconds > 0 else 'back'}{', with restarts' if restart else ''}"
        others = [other for other in self.ports if other != name]
        print(description, end="", flush=True)
        started = time.monotonic()
        if restart:
            self.kill(name)
        self.clocks.set(name, seconds)
        if restart:
            self.start(name)
        elif name == "c1" and 0 < seconds < BEYOND:
            self.revoke_at(self.nodes[name].address, "--jti", f"{name}-{seconds}")
            self.revoked.add(f"{name}-{seconds}")
        while time.monotonic() - started < WRONG:
            missing = self.missing(others)
            if missing:
                raise Trouble(f"while {description}: {missing}")
            time.sleep(0.2)
        if restart:
            self.end(name)
        self.clocks.set(name, 0)
        if restart:
            self.start(name)
        righted = time.monotonic()
        self.well(list(self.ports), f"after {description}")
        print(f": recovered after {time.monotonic() - righted:.1f} s", flush=True)

    def well(self, names: list[str], when: str) -> None:
        last: str | None = "nothing"

        def look() -> bool:
            nonlocal last
            last = self.missing(names) or self.lacking(names)
            return last is None

        try:
            wait_for(look, when, timeout=TIMEOUT, interval=0.3)
        except Trouble:
            raise Trouble(f"{when}: {last}") from None


def is_replaced(path: Path, before: str) -> bool:
    with suppress(FileNotFoundError):
        return path.read_text() != before
    return False
