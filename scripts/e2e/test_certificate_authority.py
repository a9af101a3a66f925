"""Two coordinators on hosts of their own, with the manual's steps and our advice run as they are printed."""

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from harness.host import Host
from harness.process import ROOT, wait_for

pytestmark = pytest.mark.namespaces
MANUAL = Path(ROOT, "docs/certificates.md").read_text()
RECOVERY = Path(ROOT, "docs/backup.md").read_text()


@pytest.fixture
def add_host(network, stack):
    hosts = []

    def add(name, coordinator=None, role="worker"):
        host = Host(name, len(hosts) + 1)
        hosts.append(host)
        stack.callback(host.power_off)
        (host.folder / "passphrase").write_text("correct horse battery staple")
        how = f"join {create_token(coordinator, f'--role {role} --node {name}')}" if coordinator else "init"
        host.run(f"p2pctl {how} --node {name} --advertise {host.address}")
        host.start_node()
        wait_for(lambda: all(name in it.members() for it in hosts if "node" in it.processes), f"{name} is known")
        return host

    return add


def create_token(coordinator, flags):
    return coordinator.run(f"p2pctl cluster join-token create {flags}")


def follow(host, lines):
    """These hosts have no systemd, and nobody to type a passphrase."""
    for line in lines:
        if line == "systemctl stop p2p-node":
            host.stop("node")
        elif line == "systemctl start p2p-node":
            host.start_node()
        else:
            host.run(shlex.join(["sh", "-c", line + " --passphrase-file passphrase" * ("ca restore" in line)]))


def findings(host):
    return json.loads(host.attempt("p2pctl doctor -ojson").stdout)["items"]


def checks(host):
    return [finding["check"] for finding in findings(host)]


def back_up(host):
    done = host.attempt("p2pctl ca backup --out shop-ca.backup --passphrase-file passphrase")
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_a_surviving_coordinator_takes_the_root_key(add_host):
    first = add_host("c-1")
    second = add_host("c-2", first, "coordinator")
    workers = [add_host("w-1", first), add_host("w-2", second)]
    assert "cannot restore the root" in back_up(second)
    assert "cannot restore the root" not in back_up(first)
    shutil.copy(first.folder / "shop-ca.backup", second.folder)
    assert "root_key" not in checks(second)

    first.power_off()
    wait_for(lambda: second.members()["c-1"]["state"] == "down", "c-1 is down", 60, pause=0.5)
    assert "root_key" in checks(second)
    assert second.attempt("p2pctl certs revoke --admin bob").returncode not in (0, 6)

    runbook = re.search(r"### Giving the root key.*?```sh skip\n(.*?)```", RECOVERY, re.DOTALL)[1]
    forget, *steps = runbook.splitlines()
    second.run(forget)
    assert "root_key" in checks(second)
    follow(second, steps)
    wait_for(lambda: second.attempt("p2pctl certs revoke --admin bob").returncode == 0, "a revocation", pause=1)
    wait_for(lambda: not findings(second), "no finding", 60, pause=1)
    for worker in workers:
        second.run(f"p2pctl rpc call p2p.v1.SystemService/Echo {{}} --node {worker.name}")
    add_host("c-3", second, "coordinator")


def test_workers_renew_at_their_issuer_and_an_eviction_names_whom_it_bans(add_host):
    first = add_host("c-1")
    second = add_host("c-2", first, "coordinator")
    add_host("own", second)
    first.configure(enrolled_certificate_ttl="12s")
    first.restart_node()
    workers = [add_host(f"w-{number}", first) for number in range(4)]
    for worker in workers:
        before = worker.certificate_expiry()
        wait_for(lambda worker=worker, before=before: worker.certificate_expiry() > before, "a renewal", pause=0.5)
    # The end of the input declines.
    asked = first.attempt("script -qc 'p2pctl cluster evict c-2' /dev/null").stdout
    assert re.search(r"vouched for: own\.\s+Evict c-2", asked), asked


def test_root_keeps_its_access_after_a_rotation(add_host):
    host = add_host("c-1")
    said = host.attempt("p2pctl ca rotate --yes").stderr
    command = re.search("`(p2pctl certs issue[^`]*)`", said)[1]
    assert f"c-1$ {command}\n" in MANUAL
    host.run(command)
    host.run("p2pctl cluster nodes")
    inspected = host.run("p2pctl certs inspect /etc/p2p/certs/admin_cert.pem -ojson")
    assert json.loads(inspected)["items"][0]["days_left"] > 3600


@pytest.mark.parametrize("role", ["worker", "coordinator"])
def test_join_on_a_member_does_not_ignore_what_its_token_asks_for(add_host, role):
    first = add_host("c-1")
    host = add_host("h-1", first, role)
    other_role = "worker" if role == "coordinator" else "coordinator"
    for flags in f"--role {role} --node h-2", f"--role {other_role} --node h-1":
        assert "Nothing was changed" in host.attempt(f"p2pctl join {create_token(first, flags)}").stderr

    def is_unused(join):
        done = host.attempt(join)
        return done.returncode == 0 and "token was not used" in done.stderr

    assert is_unused(f"p2pctl join {create_token(first, f'--role {role} --node h-1')}")
    join = f"p2pctl join {create_token(first, f'--role {role} --node h-1 --replace')}"
    first.stop("node")
    assert is_unused(join)
    first.start_node()

    key = host.folder / "etc/certs/h-1_key.pem"
    old_key = key.read_text()
    refused = host.attempt(join)
    assert refused.returncode == 1
    remove = re.search("Stop the node if it runs. Run `(rm [^`]*)`", refused.stderr)[1]
    host.stop("node")
    follow(host, [remove, join])
    host.start_node()
    assert key.read_text() != old_key
    wait_for(lambda: first.members()["h-1"]["state"] == "alive", "h-1 is back")
    assert is_unused(join)


def test_a_node_that_is_cut_off_blames_nobody_else(add_host):
    first = add_host("c-1")
    for name in "w-1", "w-2":
        add_host(name, first)
    first.run("ip route add blackhole 0.0.0.0/0")
    first.run(f"ip route flush to match {first.address} scope link")
    wait_for(lambda: first.members()["w-1"]["state"] == "down", "w-1 seems down", 60, pause=0.5)
    assert checks(first)[0] == "cut_off"
    assert "forget" not in first.attempt("p2pctl doctor").stdout


def test_the_package_is_told_from_an_installation_by_hand(add_host):
    host = add_host("c-1")
    for folder in "/usr/bin", "/lib/systemd", "/usr/local/bin":
        layer = f"/run/layer{folder.replace('/', '-')}"
        options = f"lowerdir={folder},upperdir={layer}/upper,workdir={layer}/work"
        follow(host, [f"mkdir -p {layer}/upper {layer}/work && mount -t overlay -o{options} none {folder}"])
    follow(host, ["touch /usr/local/bin/p2p-node"])
    assert "installation" not in checks(host)
    follow(host, ["mkdir -p /lib/systemd/system && touch /usr/bin/p2p-node /lib/systemd/system/p2p-node.service"])
    (fix,) = [finding["fix"] for finding in findings(host) if finding["check"] == "installation"]
    follow(host, [re.search("`(rm [^&]*)", fix)[1]])
    assert "installation" not in checks(host)


def test_purging_names_the_drop_ins_that_it_keeps(add_host):
    host = add_host("c-1")
    host.run("install -D -m 644 /dev/null /etc/p2p/node.d/db.yaml")
    host.stop("node")
    done = host.attempt("p2pctl leave --purge --yes --dry-run")
    assert "/etc/p2p/node.d is kept" in done.stdout + done.stderr
