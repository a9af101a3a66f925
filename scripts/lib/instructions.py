"""Counts the instructions that a node needs for a call, with callgrind (Debian: valgrind).

On a machine whose speed varies they show differences of one per cent, which CPU time does not. They leave out the kernel's.
"""

import shutil
import subprocess

import h2load
from nodes import Trouble, wait_for

CALLS = 10_000
# At the same time, on one connection.
AT = (1, 8)
# Nodes are about fifty times slower under callgrind.
PATIENCE = 300


def available():
    """Returns whether callgrind is installed. Prints a notice if not."""
    found = shutil.which("valgrind") is not None
    if not found:
        print("valgrind is not installed: instructions are not counted (Debian: apt-get install valgrind)")
    return found


def per_call(cluster, name, binary, before):
    """Starts the node `name` and returns its instructions per call, in user space."""
    node = cluster.start(name, binary, joins=False, before=[*before, *under_callgrind(cluster, name)])
    wait_for(node.ready, f"{name} is ready under callgrind", PATIENCE)
    node.forget_connection()
    load = h2load.Load(cluster.directory, node.address, *AT)
    return counted(load, [node])


def counted(load, nodes):
    """Returns the instructions per call of `load` that `nodes` need together, which were started `under_callgrind`."""
    load.send(CALLS // 10, load.at, patience=PATIENCE)
    for node in nodes:
        control(node, "--zero")
    load.send(CALLS, load.at, patience=PATIENCE)
    for node in nodes:
        control(node, "--dump")
    for node in nodes:
        node.stop()
    return sum(dumped(node.cluster, node.name) for node in nodes) / CALLS


def under_callgrind(cluster, name):
    """Returns the prefix for the command of the node `name`."""
    return ["valgrind", "--tool=callgrind", f"--callgrind-out-file={cluster.directory}/{name}.callgrind"]


def dumped(cluster, name):
    # The first dump is for what came after `--zero`.
    with open(f"{cluster.directory}/{name}.callgrind.1") as dump:
        total = next((line for line in dump if line.startswith("summary:")), None)
    if total is None:
        raise Trouble(f"callgrind has counted nothing for {name}")
    return int(total.split()[1])


def control(node, what):
    done = subprocess.run(["callgrind_control", what, str(node.pid)], capture_output=True, text=True, timeout=PATIENCE)
    if done.returncode != 0:
        raise Trouble(f"callgrind_control {what} failed: {done.stderr.strip()}")
