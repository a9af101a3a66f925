"""The CA on two coordinators: its root key, renewals and a rotation, by the manual's steps as they are printed."""

import json
import re
import shutil
from pathlib import Path

import pytest

from harness.process import ROOT, wait_for

from .support.on_host import doctor_checks, doctor_findings, follow

pytestmark = pytest.mark.namespaces
MANUAL = Path(ROOT, "docs/certificates.md").read_text()
RECOVERY = Path(ROOT, "docs/backup.md").read_text()


def back_up(host):
    done = host.attempt("p2pctl ca backup --out shop-ca.backup --passphrase-file passphrase")
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.mark.smoke
def test_a_surviving_coordinator_takes_the_root_key(add_host):
    first = add_host("c-1")
    second = add_host("c-2", first, "coordinator")
    workers = [add_host("w-1", first), add_host("w-2", second)]
    assert "cannot restore the root" in back_up(second)
    assert "cannot restore the root" not in back_up(first)
    shutil.copy(first.folder / "shop-ca.backup", second.folder)
    assert "root_key" not in doctor_checks(second)

    first.power_off()
    wait_for(lambda: second.members()["c-1"]["state"] == "down", "c-1 is down", 60, interval=0.5)
    assert "root_key" in doctor_checks(second)
    assert second.attempt("p2pctl certs revoke --admin bob").returncode not in (0, 6)

    runbook = re.search(r"### Giving the root key.*?```sh skip\n(.*?)```", RECOVERY, re.DOTALL)[1]
    forget, *steps = runbook.splitlines()
    second.run(forget)
    assert "root_key" in doctor_checks(second)
    follow(second, steps)
    wait_for(lambda: second.attempt("p2pctl certs revoke --admin bob").returncode == 0, "a revocation", interval=1)
    wait_for(lambda: not doctor_findings(second), "no finding", 60, interval=1)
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
        wait_for(lambda worker=worker, before=before: worker.certificate_expiry() > before, "a renewal", interval=0.5)
    # The end of the input declines.
    prompt = first.attempt("script -qc 'p2pctl cluster evict c-2' /dev/null").stdout
    assert re.search(r"vouched for: own\.\s+Evict c-2", prompt), prompt


def test_root_keeps_its_access_after_a_rotation(add_host):
    host = add_host("c-1")
    output = host.attempt("p2pctl ca rotate --yes").stderr
    command = re.search("`(p2pctl certs issue[^`]*)`", output)[1]
    assert f"c-1$ {command}\n" in MANUAL
    host.run(command)
    host.run("p2pctl cluster nodes")
    inspected = host.run("p2pctl certs inspect /etc/p2p/certs/admin_cert.pem -ojson")
    assert json.loads(inspected)["items"][0]["days_left"] > 3600
