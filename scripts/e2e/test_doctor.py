"""`p2pctl doctor` and `cluster status` name what is wrong, and what they have not examined."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from harness.process import ROOT, free_ports, wait_for

from .support.on_host import doctor_checks, doctor_findings, follow
from .support.tokens import issue, start_with_outbound_workers, with_token

UNIT = Path("/etc/systemd/system/p2p-node.service")


@pytest.fixture
def site(new_cluster):
    return start_with_outbound_workers(new_cluster)


def checks(done):
    return sorted(
        (item["subject"], item["check"]) for item in json.loads(done.stdout)["items"] if item["subject"] != "c"
    )


def test_doctor_examines_outbound_only_nodes_with_a_token_and_otherwise_names_them(site):
    cluster = site.cluster
    token = issue(cluster, "--view")
    wait_for(lambda: "refused" not in with_token(cluster, token, "doctor").stdout, "all know the signing key")
    assert not checks(with_token(cluster, token, "doctor -ojson"))
    site.configure("w", prot=8001)
    assert [subject for subject, _ in checks(with_token(cluster, token, "doctor -ojson"))] == ["w"]

    as_admin = cluster.attempt("doctor", "-ojson")
    assert "Not examined, because they are outbound-only: w, x." in as_admin.stderr and not checks(as_admin)
    assert json.loads(as_admin.stdout)["not_examined"] == ["w", "x"]


@pytest.mark.smoke
def test_doctor_lists_a_dead_node_once(site):
    cluster, nodes = site.cluster, site.nodes
    nodes["w"].child.kill()
    wait_for(lambda: nodes["c"].states()["w"] == "down", "w is down", 60)
    assert checks(cluster.attempt("doctor", "-ojson")) == [("w", "node_down")]
    assert "because they are down: w" in with_token(cluster, issue(cluster, "--deploy=api"), "doctor").stderr


def test_doctor_blames_no_list_of_coordinators_for_one_that_is_down(new_cluster):
    cluster = new_cluster("c", "d:coordinator", "w", rate_limit_enabled=False)
    first = cluster.start("c").await_ready()
    second = cluster.start("d").await_ready()
    worker = cluster.start("w").await_ready()
    wait_for(lambda: list(worker.states().values()) == ["alive"] * 3, "all meet")
    # Stands for an address that the coordinator does not advertise, such as a forwarded port.
    path = Path("w.yaml")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"coordinator_addresses": [f"127.0.0.2:{first.port}"]}))
    cluster.p2pctl("config", "reload", at=worker.address)
    assert ("w", "coordinator_addresses") in checks(cluster.attempt("doctor", "-ojson", at=second.address))
    first.child.kill()
    wait_for(lambda: worker.states()["c"] == "down", "c is down", 60)
    assert ("w", "coordinator_addresses") not in checks(cluster.attempt("doctor", "-ojson", at=second.address))


def test_status_explains_that_a_deployer_sees_no_services(site):
    cluster = site.cluster
    token = issue(cluster, "--deploy=api")
    output = with_token(cluster, token, "cluster status").stdout
    assert "members are healthy" in output and "services were not examined: that takes a token with --view" in output
    assert json.loads(with_token(cluster, token, "cluster status -ojson").stdout)["services_examined"] is False
    assert json.loads(cluster.p2pctl("cluster", "status", "-ojson"))["services_examined"] is True


def test_doctor_reports_its_own_token_only_on_request(site):
    cluster = site.cluster
    token = issue(cluster, "--view", "--ttl=8d")
    ending = ("your token", "token_expiry")
    assert ending in checks(with_token(cluster, token, "doctor -ojson --expires-within=9d"))
    assert ending not in checks(with_token(cluster, token, "doctor -ojson --expires-within=7d"))
    assert ending not in checks(with_token(cluster, token, "doctor -ojson"))
    daily = issue(cluster, "--view", "--ttl=1d")
    assert ending not in checks(with_token(cluster, daily, "doctor -ojson --expires-within=7d"))


@pytest.mark.namespaces
def test_doctor_names_a_unit_that_keeps_no_connections(hosts):
    [host] = hosts("c")
    current = Path(ROOT, "deploy/systemd", UNIT.name).read_text()
    UNIT.parent.mkdir(parents=True, exist_ok=True)
    for text in current.replace("RestartKillSignal", "#RestartKillSignal"), current:
        UNIT.write_text(text)
        assert ("lacks RestartKillSignal" in host.attempt("p2pctl doctor").stdout) == (text != current)


@pytest.mark.namespaces
def test_a_node_that_is_cut_off_blames_nobody_else(add_host):
    first = add_host("c-1")
    for name in "w-1", "w-2":
        add_host(name, first)
    first.run("ip route add blackhole 0.0.0.0/0")
    first.run(f"ip route flush to match {first.address} scope link")
    wait_for(lambda: first.members()["w-1"]["state"] == "down", "w-1 seems down", 60, interval=0.5)
    assert doctor_checks(first)[0] == "cut_off"
    assert "forget" not in first.attempt("p2pctl doctor").stdout


@pytest.mark.namespaces
def test_the_package_is_distinguished_from_a_manual_installation(add_host):
    host = add_host("c-1")
    for folder in "/usr/bin", "/lib/systemd", "/usr/local/bin":
        layer = f"/run/layer{folder.replace('/', '-')}"
        options = f"lowerdir={folder},upperdir={layer}/upper,workdir={layer}/work"
        follow(host, [f"mkdir -p {layer}/upper {layer}/work && mount -t overlay -o{options} none {folder}"])
    follow(host, ["touch /usr/local/bin/p2p-node"])
    assert "installation" not in doctor_checks(host)
    follow(host, ["mkdir -p /lib/systemd/system && touch /usr/bin/p2p-node /lib/systemd/system/p2p-node.service"])
    (fix,) = [finding["fix"] for finding in doctor_findings(host) if finding["check"] == "installation"]
    follow(host, [re.search("`(rm [^&]*)", fix)[1]])
    assert "installation" not in doctor_checks(host)


def test_doctor_reports_that_its_list_is_truncated(new_cluster):
    names = ["entry", "second", "third"]
    cluster = new_cluster(*names)
    [closed] = free_ports(1)
    for name in names:
        services = [{"name": f"{name}{number}", "upstream": f"tcp://127.0.0.1:{closed}"} for number in range(100)]
        cluster.start(name, settings={"services": services}).await_ready()
    wait_for(lambda: "only the 256 most urgent" in cluster.attempt("doctor").stderr, "doctor names its limit")


def test_doctor_reports_a_join_token_until_its_advice_is_followed(site):
    site.cluster.p2pctl("cluster", "join-token", "create", "--node=web-*", "--uses=100", "--ttl=10d")

    def expiry_findings(*flags):
        items = json.loads(site.cluster.attempt("doctor", "-ojson", *flags).stdout)["items"]
        return [item for item in items if item["check"] == "join_token_expiry"]

    assert expiry_findings() == expiry_findings("--expires-within=9d") == []
    [finding] = expiry_findings("--expires-within=14d")
    command = finding["fix"].split("`")[1].replace("p2pctl", " ".join(site.cluster.as_admin()))
    assert subprocess.call(command, shell=True, timeout=90) == 0
    assert expiry_findings("--expires-within=14d") == []


def test_doctor_examines_a_node_at_an_address_that_its_certificate_lacks(new_cluster):
    cluster = new_cluster("c", "moved")
    first = cluster.start("c")
    cluster.start("moved", settings={"bind_address": "127.0.0.2", "advertise_addresses": []})
    wait_for(lambda: first.ready() and first.states().get("moved") == "alive", "it joins", interval=0.2)
    items = json.loads(cluster.attempt("doctor", "-ojson", at=first.address).stdout)["items"]
    assert [item for item in items if item["check"] not in ("open_files", "ca_backup")] == []
