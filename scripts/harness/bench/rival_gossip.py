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
from harness.bench.own_gossip import CALM, FIRST_PORT, PAUSE, spread

# The first port for `serf tags`, on which Serf's agents listen.
RPC_PORT = FIRST_PORT + 5_000
SERF_EVENT = re.compile(r"serf: EventMember(Join|Update|Failed): node-(\d+)")
SERF_STATES = {"Join": "alive", "Update": "changed", "Failed": "down"}
# The content of a change.
VALUE = "another-abcdefghijklmnopq"


class Serf:
    """Agents by number, and what each knows about the others."""

    def __init__(self, program, count, patience):
        self.program, self.count, self.patience = program, count, patience
        self.members, self.children = set(range(count)), {}
        # (observer, subject, whether this is about a change) → state, and when the observer learned it, in Unix time.
        self.known = {}
        self.last_words = collections.deque(maxlen=5)

    def follow(self, name, command, event):
        """Starts a process, and records what `event` returns for its lines."""
        child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        self.children[name] = child
        threading.Thread(target=self.listen, args=(child.stdout, event), daemon=True).start()

    def listen(self, lines, event):
        for line in lines:
            found = event(line)
            if found is None:
                self.last_words.append(line.strip())
                continue
            at, who, of, state = found
            key = who, of, state == "changed"
            if self.known.get(key, (None,))[0] != state:
                self.known[key] = state, at

    def wait(self, who, of, state):
        """Waits until each member in `who` knows all members in `of` to be in `state`, and returns when each did."""
        end = time.time() + self.patience
        while True:
            known = [[self.known.get((each, other, state == "changed"), (None, 0)) for other in of] for each in who]
            if all(found == state for row in known for found, _ in row):
                return [max(at for _, at in row) for row in known]
            late = sum(any(found != state for found, _ in row) for row in known)
            if any(child.poll() is not None for child in self.children.values()):
                raise Trouble(f"a process has exited: {' '.join(self.last_words)}")
            if time.time() > end:
                raise Trouble(f"not within {self.patience:.0f} s: {state}; {late} of {len(who)} members are late")
            time.sleep(PAUSE)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for child in self.children.values():
            child.kill()
        for child in self.children.values():
            child.wait()

    def start(self, place=lambda _: ([], "127.0.0.1")):
        """`place` returns the prefix of a member's command, and its IP address."""
        for member in range(self.count):
            prefix, address = place(member)
            command = [*prefix, self.program, "agent", f"-node=node-{member}", f"-bind={address}:{FIRST_PORT + member}"]
            command += [f"-rpc-addr=127.0.0.1:{RPC_PORT + member}", f"-retry-join={place(0)[1]}:{FIRST_PORT}", "-retry-interval=1s"]
            self.follow(member, command, lambda line, member=member: self.event(member, line))

    @staticmethod
    def event(member, line):
        # Serf's own timestamps have only whole seconds.
        found = SERF_EVENT.search(line)
        return found and (time.time(), member, int(found[2]), SERF_STATES[found[1]])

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
    said = subprocess.run([serf, "version"], capture_output=True, text=True, timeout=10).stdout
    return {"serf": functools.partial(Serf, serf)}, [f"Serf {said.split()[0]}"]


def measure(rival, arguments):
    """Measures another system. The result has the same structure as in own_gossip.py."""
    result, chosen = {}, random.Random(arguments.seed)
    changing, killed = (chosen.sample(range(1, rival.count), arguments.tries) for _ in range(2))
    with rival:
        try:
            result["join"] = join(rival)
            time.sleep(arguments.rest)
            sent, began = loopback()[0], time.monotonic()
            time.sleep(arguments.window)
            rate = (loopback()[0] - sent) / (time.monotonic() - began) / rival.count
            result["idle"] = {"wire_bytes_per_second": rate}
            for member in changing:
                result.setdefault("change", []).append(change(rival, member))
            for member in killed:
                result.setdefault("kill", []).append(kill(rival, member))
        except (Trouble, OSError, subprocess.TimeoutExpired) as trouble:
            result["trouble"] = str(trouble)
    return result


def join(rival):
    first = time.time()
    rival.start()
    last = time.time()
    whole = rival.wait(rival.members, rival.members, "alive")
    return {"from_first": spread([at - first for at in whole]), "from_last": spread([at - last for at in whole])}


def change(rival, member):
    """Measures from when the member itself knows of its change, so that the delivery of the command does not count."""
    time.sleep(CALM)
    rival.change(member)
    began = rival.wait([member], [member], "changed")[0]
    return spread([at - began for at in rival.wait(rival.members - {member}, [member], "changed")])


def kill(rival, member):
    time.sleep(CALM)
    rival.members.remove(member)
    began = time.time()
    rival.kill(member)
    return spread([at - began for at in rival.wait(rival.members, [member], "down")])
