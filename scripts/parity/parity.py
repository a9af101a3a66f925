#!/usr/bin/env python3
"""Checks that calls through two nodes with default settings end as they do on a direct connection.

    grpcio client -> grpcio server
    grpcio client -> entry -> provider -> grpcio server

Each seed makes a scenario of message sizes, round trips, stalls, slow readers, cancellations, deadlines and errors.
It runs on both paths. Statuses, messages, metadata, what the server saw, and the fate of other calls on the channel
must be equal; times are never compared.

Each seed also makes a TCP conversation of writes, pauses, half-closes, resets and outages, beside a bystander. These
mostly wait, so they run meanwhile, in a network namespace (needs nft). Every second hundred also cuts the nodes apart.

And each seed makes four HTTP exchanges: verbs, targets, headers, statuses and framings, with events, upgrades,
100-continue, HTTP/1.0, long pauses, cuts, or a success before the upload is read. Some seeds interleave several
clients instead. No client may meet the state of another one's connection. These run meanwhile, too.

Exit code 1 if they differ. Listens on loopback only, and installs grpcio in target/released.
"""

import argparse
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import parity_http
import parity_tcp
from harness import namespaces, released
from harness.process import ROOT, Trouble, main_with


def seed_range(text: str) -> range:
    first, end = map(int, text.split(".."))
    if first >= end:
        raise argparse.ArgumentTypeError("END is excluded, and must be greater than FIRST")
    return range(first, end)


def compare(binaries: Path, seeds: range) -> bool:
    """Returns whether both paths had the same outcome for all seeds."""
    from parity_outcome import run
    from parity_scenarios import generate
    from parity_testbed import Testbed

    failed = []
    with ThreadPoolExecutor(1) as pool, Testbed(binaries) as testbed:
        for seed in seeds:
            scenario, began = generate(seed), time.monotonic()
            pending = pool.submit(run, testbed, scenario, direct=True)
            routed, direct = run(testbed, scenario, direct=False), pending.result()
            verdict = "same" if routed == direct else "DIFFERENT"
            print(f"seed {seed}, {scenario.theme}: {verdict} ({time.monotonic() - began:.1f} s)", flush=True)
            if routed != direct:
                failed.append(seed)
                print(f"  {scenario.setup}, stall of {scenario.stall} s")
                for index, (plan, count) in enumerate(scenario.calls):
                    print(f"  plan {index}: {count}x {plan}")
                for name in direct | routed:
                    if direct.get(name) != routed.get(name):
                        print(f"  {name}\n    direct: {direct.get(name)}\n    nodes:  {routed.get(name)}", flush=True)
            for node in testbed.nodes.values():
                node.alive()
    print(f"these seeds differ: {failed}" if failed else f"no difference in {len(seeds)} seeds")
    return not failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, metavar="DIR", help="p2p-node and p2pctl (default: build them)")
    parser.add_argument("--only", choices=["grpc", "tcp", "http"], help="default: all")
    # namespaces.enter adds it.
    parser.add_argument("--no-build", action="store_true", help=argparse.SUPPRESS)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--seeds", type=seed_range, default="0..40", metavar="FIRST..END", help="default: %(default)s")
    mode.add_argument("--times", action="store_true", help="instead, print times through nodes beside direct ones")
    mode.add_argument("--stalled", type=int, metavar="N", help="instead, print the memory that N unread streams take")
    arguments = parser.parse_args()
    if arguments.only in ("tcp", "http") and arguments.binaries:
        if not namespaces.enter():
            raise Trouble("cannot create a network namespace")
        protocol = parity_tcp if arguments.only == "tcp" else parity_http
        return 0 if protocol.compare(arguments.binaries.resolve(), arguments.seeds) else 1
    released.enter_grpc_environment()
    binaries = arguments.binaries.resolve() if arguments.binaries else released.build(Path(ROOT))
    if not (binaries / "p2p-node").exists():
        raise Trouble(f"{binaries} has no p2p-node")
    # grpcio reads these when it is imported.
    os.environ.update(GRPC_VERBOSITY="NONE", GRPC_ENABLE_FORK_SUPPORT="0")
    from parity_figures import print_stalled, print_times

    if arguments.times:
        print_times(binaries)
        return 0
    if arguments.stalled is not None:
        return 0 if print_stalled(binaries, arguments.stalled) else 1
    if arguments.only == "grpc":
        return 0 if compare(binaries, arguments.seeds) else 1
    command = [sys.executable, *sys.argv, f"--binaries={binaries}"]
    if arguments.only:
        return subprocess.call(command)
    with subprocess.Popen([*command, "--only=tcp"]) as tcp, subprocess.Popen([*command, "--only=http"]) as http:
        is_same = compare(binaries, arguments.seeds)
    return 0 if is_same and tcp.returncode == http.returncode == 0 else 1


if __name__ == "__main__":
    main_with(main)
