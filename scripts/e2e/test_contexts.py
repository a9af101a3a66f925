"""The contexts of p2pctl, and the paths in their file."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from .support.tokens import issue, start_with_outbound_workers


@pytest.fixture
def site(new_cluster):
    return start_with_outbound_workers(new_cluster)


@pytest.mark.smoke
def test_the_paths_of_a_context_are_relative_to_its_file_and_advice_quotes_its_name(pair):
    files = {"ca": "../certs/ca_cert.pem", "cert": "../certs/admin_cert.pem", "key": "../certs/admin_key.pem"}
    contexts = [{"name": "shop", "endpoint": pair.cluster.seed, **files}]
    Path("p2pctl/config.yaml").write_text(json.dumps({"current": "shop", "contexts": contexts}))
    subprocess.run(["p2pctl", "cluster", "nodes"], check=True)
    added = pair.cluster.p2pctl("context", "add", "my shop")
    subprocess.run(added.split("`")[1], shell=True, check=True)
    text = Path("p2pctl/config.yaml").read_text()
    assert "current: my shop" in text and files["ca"] in text


def test_a_context_may_name_files_in_the_home_directory(site):
    cluster = site.cluster
    Path("my.token").write_text(issue(cluster, "--view"))
    context = {"name": "shop", "endpoint": cluster.seed, "ca": "~/certs/ca_cert.pem", "token": "~/my.token"}
    path = Path("p2pctl/config.yaml")
    path.write_text(json.dumps({"contexts": [context]}))
    for line in "context use shop", "cluster nodes":
        subprocess.check_call(["p2pctl", *line.split()], env=os.environ | {"HOME": os.getcwd()}, cwd="/")
    assert "~/my.token" in path.read_text()


def test_a_file_of_contexts_is_never_read_in_part(new_cluster):
    new_cluster("c")
    Path("p2pctl/config.yaml").write_text("contexts: [{name: a, endpiont: b}]\n")
    assert "did you mean endpoint?" in subprocess.getoutput("p2pctl context list")
    Path("p2pctl/config.yaml").write_text("# a comment\n" * 100_000 + "contexts: [{name: a}]\n")
    assert "larger than 1 MiB" in subprocess.getoutput("p2pctl context list")


@pytest.mark.namespaces
def test_a_saved_context_does_not_redirect_a_command_about_this_host(hosts):
    coordinator, worker = hosts("c-1", "w-1")
    for name in "ca_cert.pem", "admin_cert.pem", "admin_key.pem":
        (worker.folder / name).write_text(coordinator.run(f"cat /etc/p2p/certs/{name}") + "\n")
    files = "--ca ca_cert.pem --cert admin_cert.pem --key admin_key.pem"
    worker.run(f"p2pctl context add office --endpoint {coordinator.address}:8001 {files}")
    worker.run("p2pctl context use office")

    register = "services register db --upstream tcp://127.0.0.1:1 --health none"
    lines = ["services deregister db --yes", "services drain db", "services deploy db -- true", "config reload"]
    lines += ["listeners add db --protocol tcp --listen 15432", "config set log_level debug --reload", register]
    for line in lines:
        stopped = worker.attempt(f"p2pctl {line}")
        assert stopped.returncode == 2 and "act on c-1 instead of this host's node" in stopped.stderr, line

    on_this_host, on_coordinator = re.findall("^  (p2pctl .*)", stopped.stderr, re.MULTILINE)
    worker.run(on_this_host)
    worker.run("p2pctl services drain db --node w-1 --wait 0")
    worker.run(on_coordinator)
    # The context that `init` has saved leads to the coordinator's own node.
    coordinator.run("p2pctl services deregister db --yes")
