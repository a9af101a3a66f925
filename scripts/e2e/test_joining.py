"""`p2pctl join`, on a new host and on a member."""

import re
import subprocess

import pytest

from harness.process import wait_for

from .support.on_host import create_token, follow, refusal


@pytest.mark.smoke
@pytest.mark.namespaces
def test_join_writes_all_coordinators_and_fails_once_evicted(hosts):
    first, second, worker = hosts("c", "spare", "w")

    def join(flags):
        return f"p2pctl join {first.run(f'p2pctl cluster join-token create {flags}')}"

    for host, flags in (second, "--node c-2 --role coordinator"), (worker, "--node w-2"):
        host.stop("node")
        for folder in "etc", "state":
            subprocess.run(["find", host.folder / folder, "-mindepth", "1", "-delete"], check=True)
        host.run(join(flags))
        host.start_node()
    addresses = worker.run("p2pctl config get coordinator_addresses")
    assert f"{first.address}:8001" in addresses and f"{second.address}:8001" in addresses
    again = join("--node w-2")
    worker.run(again)
    first.run("p2pctl cluster evict w-2 --yes")
    assert "was evicted" in refusal(worker, again)


@pytest.mark.namespaces
@pytest.mark.parametrize("role", ["worker", "coordinator"])
def test_join_on_a_member_does_not_ignore_the_settings_of_its_token(add_host, role):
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
