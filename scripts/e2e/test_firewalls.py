"""A port that a firewall closes is named by findings, by `doctor` and by `join`."""

import json
from contextlib import contextmanager

import pytest

from harness.host import DISK
from harness.nodes import await_alive
from harness.process import free_ports, wait_for

from .support.firewall import NEW, drop, repair
from .support.on_host import refusal

pytestmark = pytest.mark.namespaces


def doctor(cluster):
    return json.loads(cluster.attempt("doctor", "-ojson").stdout)["items"]


def test_closed_ports_are_findings_about_their_own_nodes(new_cluster):
    def findings():
        stats = json.loads(coordinator.get("/health?stats")[1])["stats"]
        return {(finding["check"], finding["subject"]) for finding in stats["findings"]}

    cluster, ports = new_cluster("c", "v", "w"), free_ports(2)
    coordinator = cluster.start("c").await_ready()
    drop(*(f"tcp dport {port}" for port in ports))
    workers = [cluster.start(name, port=port) for name, port in zip("vw", ports, strict=True)]
    wait_for(lambda: findings() == {("node_unreachable", name) for name in "vw"}, "both findings", interval=1)
    assert cluster.attempt("cluster", "status").returncode == 6
    gauge = '{kind="node_unreachable",service=""}'
    wait_for(lambda: coordinator.metric("p2p_findings", gauge) == 2, "the metric", interval=1)
    reported = [finding for finding in doctor(cluster) if finding["check"] != "ca_backup"]
    assert [finding["subject"] for finding in reported] == ["v", "w"] and all(
        "open the port" in finding["fix"] for finding in reported
    )
    workers[0].await_output("other nodes cannot connect to this one")
    repair()
    wait_for(lambda: "node_unreachable" not in str(findings()), "the findings end", interval=1)


@pytest.mark.smoke
def test_doctor_finds_a_firewall_that_lets_open_connections_pass(new_cluster):
    cluster = new_cluster("c", "w")
    nodes = [cluster.start(name).await_ready() for name in "cw"]
    await_alive(nodes)
    assert not [finding for finding in doctor(cluster) if finding["subject"] == "w"]
    drop(f"tcp dport {nodes[1].port} {NEW}")
    [finding] = [finding for finding in doctor(cluster) if finding["subject"] == "w"]
    assert finding["check"] == "unreachable_leg" and "firewall" in finding["what"] and "MTU" not in str(finding)


def test_a_rule_that_cuts_the_idle_connection_of_a_coordinator_becomes_a_finding(new_cluster):
    cluster = new_cluster("c", "w")
    nodes = [cluster.start(name).await_ready() for name in "cw"]
    await_alive(nodes)
    assert "missing" not in cluster.p2pctl("cluster", "status")
    drop(f"tcp dport {nodes[1].port}")
    wait_for(lambda: "c cannot connect to it" in cluster.attempt("cluster", "status").stdout, "the finding", 45, 1)


def test_a_firewall_that_rejects_the_port_is_named_at_either_end(hosts):
    first, worker = hosts("c", "w")
    token = first.run("p2pctl cluster join-token create --node w-2")
    worker.stop("node")
    for folder in DISK.values():
        worker.run(f"find {folder} -mindepth 1 -delete")

    @contextmanager
    def rejecting(host):
        host.run("nft 'add table inet wall; add chain inet wall input { type filter hook input priority 0; }'")
        host.run("nft add rule inet wall input tcp dport 8001 reject with icmpx admin-prohibited")
        yield
        host.run("nft delete table inet wall")

    with rejecting(first):
        output = refusal(worker, f"p2pctl join {token}")
        assert "a firewall rejects" in output and "--add-port=8001/tcp" in output and "ip route" not in output
        for verb in "cluster nodes", "health":
            line = f"p2pctl {verb} --endpoint {first.address}:8001 --ca /etc/p2p/certs/ca_cert.pem"
            assert "a firewall rejects" in refusal(first, line)
    with rejecting(worker):
        assert "a firewall rejects" in refusal(worker, f"p2pctl join {token}")
    worker.run(f"p2pctl join {token}")
