#!/usr/bin/env python3
"""Installs the latest release's Debian package under a real systemd, upgrades it, restarts under load, and downgrades.

The steps are in systemd_guest.py. They run in an emulated machine without a network, so times are only printed.
Needs root on x86-64, qemu-system-x86, debootstrap and e2fsprogs. The first run puts Debian into the target directory.
"""

import argparse
import os
import shutil
import subprocess
from pathlib import Path

from harness import released
from harness.process import ROOT, Trouble, main_with, run
from harness.released import pack

WORK = released.TARGET / "systemd"
PACKAGES = (
    "systemd-sysv,dbus,udev,kmod,linux-image-amd64,nftables,iproute2,redis-server,postgresql,python3-grpcio,needrestart"
)
TIMEOUT = 1800


def build_image() -> None:
    contents = WORK / "packages"
    if contents.exists() and contents.read_text() == PACKAGES:
        return
    root = WORK / "root"
    shutil.rmtree(root, ignore_errors=True)
    run(Path(ROOT, "scripts/lib/debian.sh"), root, "bookworm", *PACKAGES.split(","))
    (root / "etc/hostname").write_text("w-1\n")
    (root / "etc/fstab").write_text("share /mnt 9p trans=virtio,msize=512000 0 0\n")
    run("mke2fs", "-qF", "-t", "ext4", "-d", root, WORK / "new.img", "3G")
    for name in "vmlinuz", "initrd.img":
        shutil.copy(root / name, WORK)
    shutil.rmtree(root)
    (WORK / "new.img").rename(WORK / "disk.img")
    contents.write_text(PACKAGES)


def boot(share: Path) -> None:
    start = 'systemd.wants=kernel-command-line.service systemd.run="/bin/sh /mnt/run.sh"'
    (share / "run.sh").write_text("python3 -u /mnt/systemd_guest.py >/dev/ttyS1 2>&1 && touch /mnt/passed\n")
    command = [
        *["qemu-system-x86_64", "-m", "2G", "-smp", "2", "-cpu", "max", "-display", "none", "-nic", "none"],
        *["-snapshot", "-no-reboot", "-serial", "file:console.log", "-serial", "stdio"],
        *["-kernel", "vmlinuz", "-initrd", "initrd.img", "-drive", "file=disk.img,format=raw,if=virtio"],
        *["-virtfs", f"local,path={share},mount_tag=share,security_model=none"],
        *["-append", f"root=/dev/vda rw quiet mitigations=off console=ttyS0 systemd.unit=multi-user.target {start}"],
    ]
    subprocess.run(["timeout", str(TIMEOUT), *command], cwd=WORK, stdin=subprocess.DEVNULL)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--package", type=Path, metavar="FILE", help="default: pack the binaries")
    parser.add_argument("--binaries", type=Path, metavar="DIR", help="default: build them in the debug profile")
    parser.add_argument("--released", type=Path, metavar="DIR", help="the latest release's; default: build them")
    arguments = parser.parse_args()
    os.environ["PATH"] += ":/usr/sbin"
    if os.geteuid() != 0 or not all(map(shutil.which, ["qemu-system-x86_64", "debootstrap", "mke2fs"])):
        raise Trouble("it needs root, and the packages qemu-system-x86, debootstrap and e2fsprogs")
    build_image()
    old = WORK / f"{released.COMMIT}.deb"
    if not old.exists():
        pack(released.source(), released.binaries(arguments.released), old)
    if not arguments.package:
        pack(Path(ROOT), arguments.binaries or released.build(Path(ROOT)), WORK / "new.deb")
    share = WORK / "share"
    shutil.rmtree(share, ignore_errors=True)
    share.mkdir()
    shutil.copy(old, share / "old.deb")
    shutil.copy(arguments.package or WORK / "new.deb", share / "new.deb")
    shutil.copy(Path(__file__).with_name("systemd_guest.py"), share)
    shutil.copytree(Path(ROOT, "scripts/harness"), share / "harness")
    boot(share)
    if not (share / "passed").exists():
        raise Trouble(f"failed; see {share}/journal.log and {WORK}/console.log")


if __name__ == "__main__":
    main_with(main)
