"""Wall clocks that are wrong for a while. Nodes must then work again by themselves, and have all revocations."""

from functools import partial
from pathlib import Path

import pytest

from harness import faketime
from harness.nodes import Cluster
from harness.process import run, wait_for

from .support.clocks import BEYOND, DAY, HOUR, SETTINGS, Campaign, Clocks, is_replaced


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
    description = f"{' and '.join(names)} ahead, {'with' if restarts else 'without'} restarts"
    campaign.well(list(campaign.ports), description)


@pytest.mark.heavy
def test_other_nodes_work_throughout_a_jump_of_any_size(new_cluster):
    campaign = start(new_cluster("c1", "c2:coordinator", "w1", **SETTINGS))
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


def start(cluster: Cluster) -> Campaign:
    campaign = Campaign(cluster, Clocks(cluster.directory))
    campaign.well(list(campaign.ports), "at the start")
    for number, name in enumerate(["c1", "c2"]):
        campaign.revoke(name, number)
    return campaign


@pytest.mark.smoke
def test_nodes_recover_from_renewals_under_a_clock_that_was_ahead(new_cluster):
    cluster = new_cluster("c1", "c2:coordinator", "w1", **SETTINGS)
    shorten_certificates(cluster)
    campaign = start(cluster)
    jump(campaign, ["c1"], restarts=True)
    jump(campaign, ["c1", "c2", "w1"], restarts=False)


def has_started(node):
    return node.alive() and b" listening " in Path(node.log).read_bytes()[node.log_start :]


@pytest.mark.parametrize("restarts", [True, False])
def test_nodes_that_boot_with_old_clocks_come_back_after_the_correction(new_cluster, restarts):
    cluster = new_cluster("c1", "c2:coordinator", "w1", **SETTINGS)
    # A CA that is a year old, so that it does not show the clocks to be wrong.
    cluster.seed = "127.0.0.1:1"
    run("rm", "-r", cluster.certificates)
    last_year = faketime.prefix(FAKETIME="-365d")
    run(*last_year, "p2pctl", "certs", "generate", "--out", cluster.certificates, "--cluster-id=bench")
    shorten_certificates(cluster)
    cluster.tls.load_verify_locations(cluster.certificate("ca"))
    cluster.tls.load_cert_chain(cluster.certificate("admin"), cluster.key("admin"))
    campaign = start(cluster)
    worker = Path(cluster.certificate("w1"))
    for seconds in -90 * DAY, -200 * DAY, 0:
        before = worker.read_text()
        boots = restarts or seconds != 0
        for name in campaign.ports if boots else []:
            campaign.kill(name)
        for name in campaign.ports:
            campaign.clocks.set(name, seconds)
            if boots:
                campaign.start(name)
        wait_for(partial(is_replaced, worker, before), "a new certificate of the worker", 60, 0.2)
        # A clock that jumps between a node's recovery and its start would end that start.
        wait_for(lambda: all(map(has_started, campaign.nodes.values())), "all nodes have started", 60, 0.2)
    campaign.well(list(campaign.ports), "after the correction")
    assert not list(worker.parent.glob("*.kept-*"))
