#!/usr/bin/env python3
"""A listener on a bridge admits its containers and the host, but no other machine, whenever the bridge is created.

Runs in network namespaces of its own. Needs unshare, nsenter and iproute2.
"""

import argparse
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent / "lib"))
import network
from expectations import expect, has_printed
from nodes import Cluster, Trouble, main_with, wait_for
from released import run

# A node logs one cause again only after 10 s without it.
LOG_PAUSE = 11
LISTENERS = {"172.17.0.1:8000": "10.0.0.1", "[fd00:17::1]:8000": "fd00:10::1"}


def configure(device: str, ipv4: str, ipv6: str) -> str:
    return f"ip addr add {ipv4}/24 dev {device}; ip addr add {ipv6}/64 dev {device} nodad; ip link set {device} up"


def attach(cluster: Cluster, link: str, ipv4: str, ipv6: str) -> list[str]:
    """Starts a machine behind `link`, in the networks with these prefixes. Returns the prefix of its commands."""
    machine = cluster.run(link, ["unshare", "--net", "sh", "-c", "echo ready; exec sleep infinity"])
    wait_for(partial(has_printed, machine, "ready"), "a network namespace")
    run("ip", "link", "add", link, "up", "type", "veth", "peer", "name", "eth0", "netns", str(machine.child.pid))
    inside = ["nsenter", "--net", f"--target={machine.child.pid}"]
    run(*inside, "sh", "-ec", configure("eth0", f"{ipv4}2", f"{ipv6}2"))
    for prefix in ipv4, ipv6:
        run(*inside, "ip", "route", "add", "default", "via", f"{prefix}1")
    return inside


def is_admitted(machine: list[str], listener: str, *options: str) -> bool:
    curl = ["curl", "--noproxy", "*", "--max-time", "10", *options, f"http://{listener}/readyz"]
    return subprocess.run([*machine, *curl], capture_output=True, check=False).returncode == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, metavar="DIR", required=True)
    parser.add_argument("--no-build", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if not network.enter():
        raise Trouble("cannot create a network namespace")
    listeners = [{"listen": address, "workload": "shop"} for address in LISTENERS]
    with Cluster(arguments.binaries, ["host"], {"listeners": listeners}) as cluster:
        node = cluster.start("host")
        wait_for(node.ready, "the node is ready")
        container = attach(cluster, "box", "172.17.0.", "fd00:17::")
        neighbour = attach(cluster, "lan", "10.0.0.", "fd00:10::")
        run("sh", "-ec", configure("lan", "10.0.0.1", "fd00:10::1"))
        for pause in 0, LOG_PAUSE:
            time.sleep(pause)
            run("sh", "-ec", "ip link add br0 type bridge; ip link set box master br0")
            run("sh", "-ec", configure("br0", "172.17.0.1", "fd00:17::1"))
            run(*container, "ip", "neighbour", "flush", "all")
            for listener, other_address in LISTENERS.items():
                expect(is_admitted(container, listener), True, f"a container at {listener}")
                expect(is_admitted([], listener), True, f"the host at {listener}")
                expect(is_admitted([], listener, "--interface", other_address), True, f"the host as {other_address}")
                expect(is_admitted(neighbour, listener), False, f"another machine at {listener}")
            run("ip", "link", "delete", "br0")
        wait_for(partial(has_printed, node, "is not behind this listener's interface", 4), "the refusals in the log")
    print("bridges: passed")


if __name__ == "__main__":
    main_with(main)
