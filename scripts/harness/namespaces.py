"""Hosts on a bridge, some of them behind NAT, in namespaces that contain every fault and end with their program."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from harness.process import Trouble, run

INSIDE = "OWN_NAMESPACES"
SUBNET = "10.99.0"
LAN = "192.168.1"
# Packets that are not part of a known connection are dropped silently.
MASQUERADE = """table ip router {
    chain out { type nat hook postrouting priority srcnat; oifname eth0 masquerade random; }
    chain through { type filter hook forward priority 0; policy drop; ct state invalid drop;
        ct state established,related accept; iifname lan accept; }
    chain in { type filter hook input priority 0; policy drop; }
}"""


def is_inside() -> bool:
    return INSIDE in os.environ and os.getpid() == 1


def isolate(*command: str | Path) -> list[str | Path]:
    """Returns a command that runs `command` as root in new namespaces. Only real root can have other users there."""
    user = ["--map-root-user"] if os.geteuid() != 0 else []
    unshare = ["unshare", *user, "--net", "--ipc", "--uts", "--pid", "--mount-proc", "--kill-child"]
    no_proxies = [f"--unset={name}" for name in os.environ if name.lower().endswith("_proxy")]
    environment = ["env", *no_proxies, f"{INSIDE}=yes", f"PATH={os.environ['PATH']}:/usr/sbin"]
    return [*environment, *unshare, "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *command]


def rerun(*arguments: str, keep: bool = False, stdout: int | None = None) -> subprocess.CompletedProcess[str]:
    """Runs this script in new namespaces and a new folder, which stays if it fails."""
    script = Path(sys.argv[0]).resolve()
    folder = tempfile.mkdtemp(prefix=f"p2p-{script.stem}-", dir="/tmp")
    variables = [f"XDG_CONFIG_HOME={folder}", f"PYTHONPATH={folder}", "GRPC_ENABLE_FORK_SUPPORT=0"]
    command = isolate("env", *variables, "GRPC_VERBOSITY=NONE", sys.executable, script, *arguments)
    done = subprocess.run(command, cwd=folder, stdout=stdout, text=True)
    if done.returncode or keep:
        print(f"the logs of `{script.name} {' '.join(arguments)}` are in {folder}", file=sys.stderr)
    else:
        shutil.rmtree(folder)
    return done


def enter(*addresses: str) -> bool:
    """Restarts this script in new namespaces, with `addresses` on loopback. Returns False if that is not permitted.

    It adds --no-build, because no registry can be reached from there.
    """
    if is_inside():
        for address in addresses:
            run("ip", "address", "add", address, "dev", "lo")
        return True
    if subprocess.run(isolate("true"), capture_output=True).returncode != 0:
        return False
    sys.stdout.flush()
    os.execvp("env", tuple(isolate(sys.executable, *sys.argv, "--no-build")))


def loopback() -> tuple[int, int]:
    """Returns the bytes and packets sent over loopback so far, including IP headers."""
    fields = Path("/proc/net/dev").read_text().partition(" lo:")[2].split()
    return int(fields[8]), int(fields[9])


def on(host: str, *lines: str) -> None:
    for line in lines:
        run("ip", "netns", "exec", host, *line.split())


def create_bridge() -> None:
    if not is_inside():
        raise Trouble("hosts can be added only in new namespaces")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    # Without an address of its own, a bridge changes it when a port is added.
    run("ip", "link", "add", "internet", "up", "address", "02:00:00:00:00:01", "type", "bridge")
    run("ip", "address", "add", f"{SUBNET}.254/24", "dev", "internet")


def add_host(host: str, address: str) -> None:
    run("ip", "netns", "add", host)
    run("ip", *f"link add to-{host} up master internet type veth peer name eth0 netns {host}".split())
    on(host, "ip link set lo up", f"ip addr add {address}/24 dev eth0", "ip link set eth0 up")


def drop(host: str, table: str, *matches: str, hook: str = "input") -> None:
    """Drops the matching packets until the table is deleted."""
    on(host, f"nft add table ip {table} ; add chain ip {table} {hook} {{ type filter hook {hook} priority 0 ; }}")
    on(host, *(f"nft add rule ip {table} {hook} {match} drop" for match in matches))


def add_host_behind(router: str, host: str, number: int = 2) -> None:
    """Adds a host to the LAN of `router`, which the first one makes a NAT. All such LANs have the same addresses."""
    if number == 2:
        on(router, "ip link add lan up address 02:00:00:00:00:02 type bridge", f"ip addr add {LAN}.1/24 dev lan")
        run("ip", "netns", "exec", router, "nft", MASQUERADE)
        on(router, "sysctl -q net.ipv4.ip_forward=1 net.netfilter.nf_conntrack_tcp_loose=0")
    run("ip", "netns", "add", host)
    on(router, f"ip link add lan{number} up master lan type veth peer name eth0 netns {host}")
    on(host, "ip link set lo up", f"ip addr add {LAN}.{number}/24 dev eth0", "ip link set eth0 up")
    on(host, f"ip route add default via {LAN}.1")
