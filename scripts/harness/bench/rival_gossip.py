"""Measures Serf on loopback in the same way as our own nodes (own_gossip.py).

Every agent logs what it learns about the others, so that nothing has to be polled during a measurement.
"""

import collections
import functools
import random
import re
import shutil
import subprocess
import threading
import time

from harness.namespaces import loopback
from harness.process import Trouble
from harness.bench.own_gossip import CALM, FIRST_PORT, POLL_INTERVAL, spread

# The first port for `serf tags`, on which Serf's agents listen.
RPC_PORT = FIRST_PORT + 5_000
SERF_EVENT = re.compile(r"serf: EventMember(Join|Update|Failed): node-(\d+)")
SERF_STATES = {"Join": "alive", "Update": "changed", "Failed": "down"}
# The content of a change.
VALUE = "another-abcdefghijklmnopq"


class Serf:
    """Agents by number, and what each knows about the others."""

    def __init__(self, program, count, timeout):
        self.program, self.count, self.timeout = program, count, timeout
        self.members, self.children = set(range(count)), {}
        # (observer, subject, whether this is about a change) → state, and when the observer learned it, in Unix time.
        self.known = {}
        self.last_lines = collections.deque(maxlen=5)

    def follow(self, name, command, event):
        """Starts a process, and records what `event` returns for its lines."""
        child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        self.children[name] = child
        threading.Thread(target=self.listen, args=(child.stdout, event), daemon=True).start()

    def listen(self, lines, event):
        for line in lines:
            parsed = event(line)
            if parsed is None:
                self.last_lines.append(line.strip())
                continue
            at, who, of, state = parsed
            key = who, of, state == "changed"
            if self.known.get(key, (None,))[0] != state:
                self.known[key] = state, at

    def wait(self, who, of, state):
        """Waits until each member in `who` knows all members in `of` to be in `state`, and returns when each did."""
        end = time.time() + self.timeout
        while True:
            known = [[self.known.get((each, other, state == "changed"), (None, 0)) for other in of] for each in who]
            if all(actual == state for row in known for actual, _ in row):
                return [max(at for _, at in row) for row in known]
            late = sum(any(actual != state for actual, _ in row) for row in known)
            if any(child.poll() is not None for child in self.children.values()):
                raise Trouble(f"a process has exited: {' '.join(self.last_lines)}")
            if time.time() > end:
                raise Trouble(f"not within {self.timeout:.0f} s: {state}; {late} of {len(who)} members are late")
            time.sleep(POLL_INTERVAL)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for child in self.children.values():
            child.kill()
        for child in self.children.values():
            child.wait()

    def start(self, location=lambda _: ([], "127.0.0.1")):
        """`location` returns the prefix of a member's command, and its IP address."""
        for member in range(self.count):
            prefix, address = location(member)
            command = [*prefix, self.program, "agent", f"-node=node-{member}", f"-bind={address}:{FIRST_PORT + member}"]
            command += [f"-rpc-addr=127.0.0.1:{RPC_PORT + member}", f"-retry-join={location(0)[1]}:{FIRST_PORT}", "-retry-interval=1s"]
            self.follow(member, command, lambda line, member=member: self.event(member, line))

    @staticmethod
    def event(member, line):
        # Serf's own timestamps have only whole seconds.
        match = SERF_EVENT.search(line)
        return match and (time.time(), member, int(match[2]), SERF_STATES[match[1]])

    def change(self, member):
        command = [self.program, "tags", f"-rpc-addr=127.0.0.1:{RPC_PORT + member}", "-set", f"change={VALUE}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=30)
        if done.returncode != 0:
            raise Trouble(f"serf tags failed: {done.stdout}{done.stderr}")

    def kill(self, member):
        child = self.children.pop(member)
        child.kill()
        child.wait()


def find(names):
    """Returns the available systems as name → a function that creates members, and their versions."""
    if "serf" not in names:
        return {}, []
    serf = shutil.which("serf")
    if serf is None:
        print("serf is not installed: skipped (Debian: apt-get install --no-install-recommends serf)")
        return {}, []
    output = subprocess.run([serf, "version"], capture_output=True, text=True, timeout=10).stdout
    return {"serf": functools.partial(Serf, serf)}, [f"Serf {output.split()[0]}"]


def measure(competitor, arguments):
    """Measures another system. The result has the same structure as in own_gossip.py."""
    result, chosen = {}, random.Random(arguments.seed)
    changing, killed = (chosen.sample(range(1, competitor.count), arguments.tries) for _ in range(2))
    with competitor:
        try:
            result["join"] = join(competitor)
            time.sleep(arguments.rest)
            sent, began = loopback()[0], time.monotonic()
            time.sleep(arguments.window)
            rate = (loopback()[0] - sent) / (time.monotonic() - began) / competitor.count
            result["idle"] = {"wire_bytes_per_second": rate}
            for member in changing:
                result.setdefault("change", []).append(change(competitor, member))
            for member in killed:
                result.setdefault("kill", []).append(kill(competitor, member))
        except (Trouble, OSError, subprocess.TimeoutExpired) as trouble:
            result["trouble"] = str(trouble)
    return result


def join(competitor):
    first = time.time()
    competitor.start()
    last = time.time()
    whole = competitor.wait(competitor.members, competitor.members, "alive")
    return {"from_first": spread([at - first for at in whole]), "from_last": spread([at - last for at in whole])}


def change(competitor, member):
    """Measures from when the member itself knows of its change, so that the delivery of the command is not included."""
    time.sleep(CALM)
    competitor.change(member)
    began = competitor.wait([member], [member], "changed")[0]
    return spread([at - began for at in competitor.wait(competitor.members - {member}, [member], "changed")])


def kill(competitor, member):
    time.sleep(CALM)
    competitor.members.remove(member)
    began = time.time()
    competitor.kill(member)
    return spread([at - began for at in competitor.wait(competitor.members, [member], "down")])
