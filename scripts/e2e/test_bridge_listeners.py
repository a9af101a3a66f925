"""Listeners on a bridge, as for containers. The bridge is created after the node has started, and again later."""

import subprocess
import time

import pytest

from harness import namespaces
from harness.process import expect, run

# A node logs one cause again only after 10 s without it.
LOG_INTERVAL = 11
LISTENERS = {"172.17.0.1:8000": "10.0.0.1", "[fd00:17::1]:8000": "fd00:10::1"}


def configure(device: str, ipv4: str, ipv6: str) -> str:
    return f"ip addr add {ipv4}/24 dev {device}; ip addr add {ipv6}/64 dev {device} nodad; ip link set {device} up"


def attach(name: str, ipv4: str, ipv6: str) -> list[str]:
    """Adds a machine behind the link to-NAME, in the networks with these prefixes. Returns its commands' prefix."""
    namespaces.add_host(name, f"{ipv4}2")
    run("ip", "link", "set", f"to-{name}", "nomaster")
    inside = ["ip", "netns", "exec", name]
    namespaces.on(name, f"ip addr add {ipv6}2/64 dev eth0 nodad")
    for prefix in ipv4, ipv6:
        run(*inside, "ip", "route", "add", "default", "via", f"{prefix}1")
    return inside


def is_admitted(machine: list[str], listener: str, *options: str) -> bool:
    curl = ["curl", "--noproxy", "*", "--max-time", "10", *options, f"http://{listener}/readyz"]
    return subprocess.run([*machine, *curl], capture_output=True, check=False).returncode == 0


@pytest.mark.smoke
@pytest.mark.namespaces
def test_a_listener_on_a_bridge_admits_no_other_machine(new_cluster):
    namespaces.create_bridge()
    cluster = new_cluster("host", listeners=[{"listen": address, "workload": "shop"} for address in LISTENERS])
    node = cluster.start("host").await_ready()
    container = attach("box", "172.17.0.", "fd00:17::")
    neighbour = attach("lan", "10.0.0.", "fd00:10::")
    run("sh", "-ec", configure("to-lan", "10.0.0.1", "fd00:10::1"))
    for delay in 0, LOG_INTERVAL:
        time.sleep(delay)
        run("sh", "-ec", "ip link add br0 type bridge; ip link set to-box master br0")
        run("sh", "-ec", configure("br0", "172.17.0.1", "fd00:17::1"))
        run(*container, "ip", "neighbour", "flush", "all")
        for listener, other_address in LISTENERS.items():
            expect(is_admitted(container, listener), True, f"a container at {listener}")
            expect(is_admitted([], listener), True, f"the host at {listener}")
            expect(is_admitted([], listener, "--interface", other_address), True, f"the host as {other_address}")
            expect(is_admitted(neighbour, listener), False, f"another machine at {listener}")
        run("ip", "link", "delete", "br0")
    node.await_output("is not behind this listener's interface", 4)
