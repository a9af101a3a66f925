"""The contexts of p2pctl, and the paths in their file."""

import json
import os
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
