"""Hosts behind NAT, behind a proxy, and in one office. check_nat.py prints how long the faults take."""

import json
import re
from functools import partial
from queue import SimpleQueue

import pytest

from harness.host import Host
from harness.namespaces import LAN, drop, on
from harness.nat import (
    FAULTS,
    OLD_NODE,
    SAMPLES,
    Site,
    check_streams,
    in_background,
    interruption,
    restart,
    stub,
    succeeds,
    verdicts,
)
from harness.process import run, wait_for

pytestmark = [pytest.mark.nat, pytest.mark.namespaces, pytest.mark.usefixtures("network")]
AT_DESK = [("p2p-target-node", "desk")]


def add_to_office(site, name, number, program="p2p-node"):
    host = Host(name, number, beside=site.a)
    if name == "vault":
        # The node connects to its own server from the host's address, too.
        drop(name, "wall", f"iifname != lo ip saddr {LAN}.0/24")
    site.join(host)
    host.start_node(program)
    return host


def await_direct_path(site):
    check_streams(stub(site.a), "desk")
    wait_for(lambda: f"{LAN}.3:8001 direct" in site.a.run("p2pctl cluster nodes"), "a reaches desk directly")


def uplink_bytes():
    counters = json.loads(run("ip", "-netns", "nat-a", "-json", "-stats", "link", "show", "eth0"))[0]["stats64"]
    return counters["rx"]["bytes"] + counters["tx"]["bytes"]


def fails_no_call(caller, provider, seconds, fault=lambda: None):
    assert interruption(stub(caller), provider, fault, seconds, timeout=30) == 0


def test_a_join_behind_nat_suggests_outbound_only(hosts):
    [hub], host = hosts("hub"), Host("a", 11, behind_nat=True)
    refused = host.attempt(command := host.join_command(hub))
    assert refused.returncode != 0 and "--outbound-only" in refused.stderr
    host.run(f"{command} --outbound-only")


@pytest.mark.parametrize("fault", FAULTS, ids=lambda name: re.sub(r"\W+", "_", name))
def test_calls_resume_after(fault, released_binaries):
    site = Site(released_binaries)
    FAULTS[fault](site)
    for caller, provider in (site.a, "b"), (site.hub, "b"), (site.a, "shop"), (site.old, "b"), (site.old, "shop"):
        check_streams(stub(caller), provider)
    wait_for(
        lambda: {site.old.members()[host]["state"] for host in "ab"} == {"alive"}, "old sees a and b", interval=0.3
    )
    public = [site.hub, site.old, site.shop]
    assert verdicts(public, [*public, site.a, site.b]) == []


def test_calls_resume_after_all_nodes_restart_at_once():
    assert Site().restart_all() < 40


def test_a_host_that_may_connect_only_to_a_proxy_calls_and_provides():
    site, edge, proxy = Site(), Host("edge", 6), Host("proxy", 7)
    proxy.start("proxy", f"{SAMPLES}/connect_proxy.py 3128 ada:s3cret", "root", ready="ready")
    drop("edge", "cut", f"oifname eth0 ip daddr != {proxy.address}", hook="output")
    site.join(edge, variables=f"HTTPS_PROXY=http://ada:s3cret@{proxy.address}:3128")
    # As systemd would start it.
    edge.start_node(f"env {(edge.folder / 'etc/environment').read_text()} p2p-node")
    check_streams(stub(edge), "b")
    check_streams(stub(site.hub), "edge")


def test_hosts_in_one_office_talk_over_their_lan(released_binaries):
    """The firewall of vault admits no neighbour, and desk finds a at the address of b."""
    site = Site(released_binaries)
    desk, vault = add_to_office(site, "desk", 3), add_to_office(site, "vault", 4)
    attic = add_to_office(site, "attic", 5, OLD_NODE)
    await_direct_path(site)
    for host in site.b, vault, attic:
        check_streams(stub(host), "desk")
        check_streams(stub(desk), host.name)
    assert [host for host in ("b", "vault") if desk.members()[host].get("local_address")] == []
    assert not re.findall(r".* (?:WARN|ERROR) .*(?:peer::relay|192\.168\.).*", (desk.folder / "node.log").read_text())
    attic.stop("node")
    from stock_pb2 import Item

    before = uplink_bytes()
    for _ in range(10):
        stub(site.a).Get(Item(name="x" * 500_000), timeout=30, metadata=AT_DESK)
    # Through a relay, it would be 200 %. The rest is gossip, which grows with the time that a busy machine takes.
    assert (uplink_bytes() - before) / 10e6 <= 0.1

    # Without a common zone, a host on another subnet is not tried. A node chooses the path when it dials.
    on("a", f"ip route add {LAN}.3 via {LAN}.1")
    restart(desk)
    wait_for(partial(succeeds, stub(site.a), "desk"), "desk serves", 60, 0.3)
    wait_for(lambda: site.a.members()["desk"].get("via"), "a no longer shows desk as direct", 60, 0.3)


def test_an_office_works_on_without_its_uplink():
    """For long enough that both sides declare each other down."""
    site = Site()
    a, desk = office = site.a, add_to_office(site, "desk", 3)
    add_to_office(site, "vault", 4)
    cloud = site.hub, site.r1, site.r2, site.shop, site.b
    await_direct_path(site)
    check_streams(stub(desk), "vault")
    from stock_pb2 import Item

    requests = SimpleQueue()
    stream = stub(a).Trade(iter(requests.get, None), timeout=120, metadata=AT_DESK)
    for fault in partial(drop, "nat-a", "cut", "iifname eth0", "oifname eth0", hook="forward"), lambda: None:
        requests.put(Item(amount=1))
        fails_no_call(a, "desk", 25, fault)
        next(stream)
    requests.put(None)

    def states(names):
        return {member["state"] for name, member in a.members().items() if name in names}

    # A call waits for a restart only if no other provider is left, not even a suspect provider.
    wait_for(lambda: states(a.members().keys() - {"a", "desk"}) == {"down"}, "a has given up the others", 60, 0.3)
    fails_no_call(a, "desk", 10, lambda: in_background(partial(restart, desk)))
    [in_cloud] = in_background(partial(fails_no_call, site.hub, "shop", 20))
    fails_no_call(a, "desk", 20, partial(on, "nat-a", "nft delete table ip cut"))
    in_cloud.result()
    wait_for(lambda: states({"hub", "b"}) == {"alive"}, "the return", 60, 0.3)
    check_streams(stub(site.hub), "desk")
    assert verdicts(office, office) + verdicts(cloud, cloud) == []
