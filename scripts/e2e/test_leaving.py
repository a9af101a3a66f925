"""`p2pctl leave` says what the cluster loses, and what stays on the host."""

import pytest

from harness.process import wait_for


@pytest.mark.smoke
@pytest.mark.namespaces
def test_leave_names_the_services_that_no_other_host_serves(hosts):
    coordinator, worker = hosts("c-1", "w-1")
    for host, name in (coordinator, "shared"), (worker, "shared"), (worker, "db"), (worker, "parked"):
        host.run(f"p2pctl services register {name} --upstream tcp://127.0.0.1:1 --health none")
    worker.run("p2pctl services drain parked")
    wait_for(lambda: "no other host serves db;" in worker.attempt("p2pctl leave --dry-run").stderr, "only db is named")


@pytest.mark.namespaces
def test_purging_names_the_drop_ins_that_it_keeps(add_host):
    host = add_host("c-1")
    host.run("install -D -m 644 /dev/null /etc/p2p/node.d/db.yaml")
    host.stop("node")
    done = host.attempt("p2pctl leave --purge --yes --dry-run")
    assert "/etc/p2p/node.d is kept" in done.stdout + done.stderr
