"""Counts the instructions that a node needs for a call, with callgrind (Debian: valgrind).

On a machine whose speed varies they show differences of one per cent, which CPU time does not. They leave out the kernel's.
"""

import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from harness import h2load
from harness.nodes import Node
from harness.process import Trouble

CALLS = 10_000
# At the same time, on one connection.
AT = (1, 8)
# Nodes are about fifty times slower under callgrind.
PATIENCE = 300


class Cost(NamedTuple):
    instructions: float
    # Callgrind's `Ge`. Each takes the time of dozens of other instructions.
    atomic_operations: float


def available():
    """Returns whether callgrind is installed. Prints a notice if not."""
    found = shutil.which("valgrind") is not None
    if not found:
        print("valgrind is not installed: instructions are not counted (Debian: apt-get install valgrind)")
    return found


def per_call(cluster, name, binary, before):
    """Starts the node `name` and returns its instructions per call, in user space."""
    node = cluster.start(name, binary, joins=False, before=[*before, *under_callgrind(cluster, name)])
    node.await_ready(PATIENCE)
    node.forget_connection()
    load = h2load.Load(cluster.directory, node.address, *AT)
    return counted(load, [node])


def counted(load, nodes):
    """Returns the instructions per call of `load` that `nodes` need together, which were started `under_callgrind`."""
    cost = per_request(lambda calls: load.send(calls, load.at, patience=PATIENCE), nodes, CALLS)
    for node in nodes:
        node.stop()
    return cost.instructions


def per_request(send: Callable[[int], object], nodes: list[Node], requests: int) -> Cost:
    """Like `counted`, for any function that sends a number of requests. The nodes keep running."""
    send(requests // 10)
    for node in nodes:
        control(node, "--zero")
    send(requests)
    for node in nodes:
        control(node, "--dump")
    costs = [dumped(node) for node in nodes]
    return Cost(
        instructions=sum(cost.instructions for cost in costs) / requests,
        atomic_operations=sum(cost.atomic_operations for cost in costs) / requests,
    )


def under_callgrind(cluster, name):
    """Returns the prefix for the command of the node `name`."""
    profile = f"{cluster.directory}/{name}.callgrind"
    return ["valgrind", "--tool=callgrind", "--collect-bus=yes", f"--callgrind-out-file={profile}"]


def last_profile(node: Node) -> Path:
    return max(Path(node.cluster.directory).glob(f"{node.name}.callgrind.*"), key=lambda it: int(it.suffix[1:]))


def dumped(node):
    with open(last_profile(node)) as dump:
        total = next((line for line in dump if line.startswith("summary:")), None)
    if total is None:
        raise Trouble(f"callgrind has counted nothing for {node.name}")
    _, instructions, atomic_operations = total.split()
    return Cost(int(instructions), int(atomic_operations))


def control(node, what):
    done = subprocess.run(["callgrind_control", what, str(node.pid)], capture_output=True, text=True, timeout=PATIENCE)
    if done.returncode != 0:
        raise Trouble(f"callgrind_control {what} failed: {done.stderr.strip()}")
