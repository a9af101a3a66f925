#!/usr/bin/env python3
"""Measures how fast p2pctl is.

Runs each of these commands --runs times, and takes the median time until the process has ended:

- `p2pctl --help`;
- `p2pctl cluster nodes`, at a node of a local cluster of three.

Standard library only. Takes a few seconds after the build.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from nodes import ROOT, Cluster, Trouble, binaries, main_with, program, wait_for  # noqa: E402
from tables import Ratios  # noqa: E402

NODES = ["coordinator-1", "worker-1", "worker-2"]


def milliseconds(command):
    """Runs the command, which must succeed, and returns how long it took."""
    begun = time.perf_counter()
    done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    took = time.perf_counter() - begun
    if done.returncode != 0:
        raise Trouble(f"{' '.join(command)} exited with {done.returncode}: {done.stderr.strip()}")
    return took * 1000


def run():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=50, help="runs of each command (default 50)")
    parser.add_argument("--no-build", action="store_true", help="use existing release binaries")
    parser.add_argument("--debug", action="store_true", help="use existing debug binaries, to try the script rather than to measure")
    arguments = parser.parse_args()
    target = os.path.abspath(os.environ.get("CARGO_TARGET_DIR", os.path.join(ROOT, "target")))
    folder = os.path.join(target, "debug") if arguments.debug else binaries(not arguments.no_build)
    p2pctl = program(folder, "p2pctl")
    median = lambda command: statistics.median(milliseconds(command) for _ in range(arguments.runs))  # noqa: E731

    with Cluster(folder, NODES, {"rate_limit_enabled": False}) as cluster:
        nodes = [cluster.start(name) for name in NODES]
        wait_for(nodes[0].ready, "the coordinator is ready")
        wait_for(lambda: list(nodes[0].states().values()) == ["alive"] * len(NODES), "all know each other", pause=0.3)
        ask = [p2pctl, "--endpoint", nodes[0].address, *cluster.tls_arguments("admin"), "cluster", "nodes"]
        results = [
            ("p2pctl --help, ms", median([p2pctl, "--help"]), 1),
            ("p2pctl cluster nodes, ms", median(ask), 1),
        ]
    table = Ratios()
    for question, found, digits in results:
        table.ask(question, found, digits)
    print(table.text(markdown=False))
    return 0


if __name__ == "__main__":
    main_with(run)
