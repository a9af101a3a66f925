"""Machines with systemd: containers of systemd-nspawn on a bridge. Only for a network namespace of the caller's own.

Shell scripts run `python3 -m harness.machine make DEBIAN ROOT NUMBER` and `… boot ROOT OPTION…`.
"""

import os
import socket
import sys
from pathlib import Path

from harness.process import run

# As in the manual.
SUBNET = "10.0.0"


def make(debian: Path, root: Path, number: int) -> None:
    """Copies a tree of lib/debian.sh to `root`, whose name is the machine's."""
    if "hosts" not in dict(socket.if_nameindex()).values():
        run("ip", "link", "add", "hosts", "up", "address", "02:00:00:00:00:01", "type", "bridge")
        run("ip", "address", "add", f"{SUBNET}.254/24", "dev", "hosts")
    run("cp", "-a", debian, root)
    (root / "etc/hostname").write_text(f"{root.name}\n")
    # Without the file, systemd would enable all units.
    (root / "etc/machine-id").write_text("")
    network = f"[Match]\nName=host0\n[Network]\nAddress={SUBNET}.{number}/24\nGateway={SUBNET}.254\n"
    (root / "etc/systemd/network/10-host0.network").write_text(network)
    run("systemctl", "--quiet", f"--root={root}", "enable", "systemd-networkd")


def boot_command(root: Path) -> list[str]:
    """Returns a command that runs the machine until SIGTERM."""
    return ["systemd-nspawn", "--register=no", "--keep-unit", "--network-bridge=hosts", "--boot", f"--directory={root}"]


if __name__ == "__main__":
    if sys.argv[1] == "boot":
        os.execvp("systemd-nspawn", [*boot_command(Path(sys.argv[2])), *sys.argv[3:]])
    make(Path(sys.argv[2]), Path(sys.argv[3]), int(sys.argv[4]))
