#!/usr/bin/env python3
"""Holds the clocks of nodes 25 days ahead until they have replaced their certificates, and corrects them.

The nodes must then work again by themselves, and have all revocations.

With --all, one clock at a time jumps forward or back instead, by an hour to 400 days, with and without restarts. The
other nodes must work throughout. That takes about twelve minutes.

Listens on loopback only. Needs libfaketime (Debian: faketime).
"""

import argparse
import os
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent / "lib"))
from clocks import BEYOND, DAY, HOUR, SETTINGS, Campaign, Clocks
from nodes import Cluster, binaries, main_with, wait_for


def is_replaced(path: Path, before: str) -> bool:
    with suppress(FileNotFoundError):
        return path.read_text() != before
    return False


def jump(campaign: Campaign, names: list[str], restarts: bool) -> None:
    """Restarts the nodes when their clocks are changed, or lets them run."""
    files = [Path(campaign.cluster.certificate(name)) for name in names]
    before = [file.read_text() for file in files]
    for seconds in 25 * DAY, 0:
        for name in names:
            if restarts:
                campaign.kill(name)
            campaign.clocks.set(name, seconds)
            if restarts:
                campaign.start(name)
        for file, text in zip(files, before, strict=True):
            wait_for(partial(is_replaced, file, text), f"a new {file.name}", 60, 0.2)
    what = f"{' and '.join(names)} ahead, {'with' if restarts else 'without'} restarts"
    campaign.well(list(campaign.ports), what)
    print(f"{what}: passed", flush=True)


def all_jumps(campaign: Campaign) -> None:
    short = [HOUR, -HOUR, DAY, -DAY]
    for name in "c1", "w1":
        for seconds in *short, 40 * DAY, BEYOND, -BEYOND:
            campaign.jump(name, seconds, restart=False)
        for seconds in short:
            campaign.jump(name, seconds, restart=True)


def shorten_certificates(cluster: Cluster) -> None:
    """Makes them as short-lived as those of nodes that have joined."""
    nodes = ["--node=c1:coordinator", "--node=c2:coordinator", "--node=w1"]
    cluster.seed = "127.0.0.1:1"
    cluster.p2pctl("certs", "generate", "--out", cluster.certificates, "--days=30", "--force", *nodes)
    cluster.seed = None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, metavar="DIR", help="default: build them in the release profile")
    parser.add_argument("--all", action="store_true", help="try jumps of all sizes")
    arguments = parser.parse_args()
    folder = arguments.binaries or binaries(True)
    with Cluster(folder, ["c1", "c2:coordinator", "w1"], SETTINGS) as cluster:
        os.environ.update(XDG_CONFIG_HOME=cluster.directory)
        if not arguments.all:
            shorten_certificates(cluster)
        campaign = Campaign(cluster, Clocks(cluster.directory))
        campaign.well(list(campaign.ports), "at the start")
        for number, name in enumerate(["c1", "c2"]):
            campaign.revoke(name, number)
        if arguments.all:
            all_jumps(campaign)
        else:
            jump(campaign, ["c1"], restarts=True)
            jump(campaign, ["c1", "c2", "w1"], restarts=False)


if __name__ == "__main__":
    main_with(main)
