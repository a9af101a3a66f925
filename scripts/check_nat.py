#!/usr/bin/env python3
"""Prints how long each fault interrupts calls between hosts behind NAT. e2e/test_nat.py has the tests.

Runs in namespaces of its own. Needs root, unshare, iproute2 and nftables, and installs grpcio in the target directory.
"""

import argparse
import os
import statistics
import sys
from pathlib import Path
from typing import Any

from harness import h2load, namespaces, proxy_pairs, released
from harness.host import prepare_hosts
from harness.nat import FAULTS, Site
from harness.nodes import binaries
from harness.process import Trouble, main_with, wait_for

ECHO = {"name": proxy_pairs.SERVICE, "upstream": "http://127.0.0.1:50052", "health": "tcp", "reflection": False}


def measure_throughput(site: Site, echo: Path) -> str:
    """Messages of 256 KiB each way, from h2load on a."""
    rates: dict[str, list[float]] = {"shop": [], "b": []}
    for host in site.shop, site.b:
        host.start("echo", f"{echo} 127.0.0.1:50052", "root")
    wait_for(lambda: "not_serving" not in site.a.run("p2pctl services list"), "the echo servers", interval=0.5)
    body, calls = bytes(256 << 10), 1000
    for _ in range(5):
        for provider, measured in rates.items():
            method, pin = f"/{proxy_pairs.SERVICE}/Get", ["-H", f"p2p-target-node: {provider}"]
            load = h2load.Load(".", "127.0.0.1:8001", 1, 8, method=method, body=body, more=pin)
            load.command[:0] = ["ip", "netns", "exec", "a"]
            seconds, received = load.send(calls, load.at)
            if received < calls * len(body):
                raise Trouble(f"calls to {provider} have failed")
            measured.append(received / seconds / 1e6)
    direct, relayed = map(statistics.median, rates.values())
    return f"{relayed / direct:.2f} ({relayed:.0f} and {direct:.0f} MB/s)"


def isolated(arguments: argparse.Namespace) -> None:
    os.chmod(".", 0o755)
    prepare_hosts(arguments.binaries)
    site = Site(arguments.released, [ECHO] * arguments.throughput)
    if arguments.throughput:
        print(f"relayed / direct throughput: {measure_throughput(site, arguments.binaries / 'p2p-echo')}\n")
    print("| fault | calls resume after |\n|---|---|")
    for row, fault in (FAULTS | {"all nodes restart at once": Site.restart_all}).items():
        print(f"| {row} | {fault(site):.1f} s |", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    folder: dict[str, Any] = {"type": lambda path: Path(path).resolve(), "metavar": "DIR"}
    parser.add_argument("--binaries", **folder, help="default: build them in the release profile")
    parser.add_argument("--released", **folder, help=f"add a node from the binaries of {released.COMMIT}")
    parser.add_argument("--throughput", action="store_true", help="also compare relayed with direct; needs h2load")
    arguments = parser.parse_args()
    if namespaces.is_inside():
        isolated(arguments)
        return 0
    released.enter_grpc_environment()
    built = arguments.binaries or binaries(True, "--bins")
    old = [f"--released={arguments.released}"] if arguments.released else []
    return namespaces.rerun(*sys.argv[1:], f"--binaries={built}", *old).returncode


if __name__ == "__main__":
    main_with(main)
