"""`p2pctl policy` warns of what a change does, and of whom it leaves out."""

import json
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from harness.process import wait_for

from .support.echo_client import echoes, serves
from .support.tokens import issue, start_with_outbound_workers, with_token


@pytest.fixture
def site(new_cluster):
    return start_with_outbound_workers(new_cluster)


@pytest.mark.smoke
def test_diff_apply_and_rollback_name_a_connected_client_that_they_cut_off(pair, database, stack):
    cluster = pair.cluster
    connection = stack.enter_context(socket.create_connection(("127.0.0.1", database)))
    assert echoes(connection)
    Path("closed.yaml").write_text("default: allow\n")
    Path("same.yaml").write_text(cluster.p2pctl("policy", "get") + "\n# A comment\n")
    warning = "workload:app has called db within the last minute, and is locked out of db/Connect"
    assert "locked out" not in cluster.attempt("policy", "diff", "same.yaml").stderr
    assert warning in cluster.attempt("policy", "diff", "closed.yaml").stderr
    assert warning in json.loads(cluster.p2pctl("policy", "apply", "closed.yaml", "-ojson"))["warnings"]
    wait_for(lambda: not echoes(connection), "the connection is cut")
    assert "locked out" not in cluster.attempt("policy", "rollback").stderr
    assert serves(database)
    assert warning in cluster.attempt("policy", "rollback").stderr


def test_a_policy_test_makes_the_decision_of_the_listener(pair, database):
    def check(method, more=""):
        tests = f'tests: [{{from: "workload:app", method: {method}, expect: allow}}]'
        Path("policy.yaml").write_text(f"default: allow\nworkloads: {{app: {{nodes: [entry]}}}}\n{tests}\n{more}")
        return pair.cluster.attempt("policy", "check", "policy.yaml")

    assert "line 3: this test passes, but the real call is denied" in check("db/Connect").stderr
    assert "line 3: no node provides dbb now" in check("dbb/Connect").stderr
    done = check("db/Connect", "listeners: [{service: db, protocol: tcp, listen: 15432, nodes: [entry]}]")
    assert done.returncode == 2 and "a listener admits only callers that a rule names" in done.stderr


def test_a_forgotten_host_is_not_expected_to_get_the_policy(pair):
    pair.provider.stop(signal.SIGKILL)
    wait_for(lambda: pair.entry.states()["provider"] == "down", "the host is down")
    assert json.loads(pair.cluster.p2pctl("policy", "default", "deny", "-ojson"))["absent"] == ["provider"]
    pair.cluster.p2pctl("cluster", "forget", "provider")
    assert json.loads(pair.cluster.p2pctl("policy", "default", "allow", "-ojson"))["absent"] == []


def test_apply_warns_when_it_replaces_the_version_of_somebody_else(site):
    cluster = site.cluster
    token = issue(cluster, "--policy", subject="git")

    def merge(comment, flags=""):
        rules = "access: [{methods: [api/*], allow: [dana, erin]}]\nproviders: [{services: [api], nodes: [w1]}]"
        Path("git.yaml").write_text(f"# {comment}\n{rules}\n")
        done = with_token(cluster, token, f"policy apply git.yaml {flags}")
        assert done.returncode == 0, done.stderr
        return done.stderr

    assert "this replaces" not in merge("first") + merge("second")
    cluster.p2pctl("policy", "disallow", "api", "--caller=dana")
    assert "warning: this replaces version 3, which spiffe://bench/admin/admin has made" in merge("third")
    cluster.p2pctl("policy", "disallow", "api", "--caller=dana")
    assert "this replaces" not in merge("fourth", "--base-version=5")


def test_disallowing_tokens_names_the_subjects_that_remain(binaries, tmp_path):
    policy = tmp_path / "policy.yaml"
    rule = {"methods": ["shop.Stock/*"], "allow": ["token", "ci-bot", "workload:shop"]}
    policy.write_text(f"default: deny\nworkloads: {{shop: {{nodes: [w]}}}}\naccess:\n  - {json.dumps(rule)}\n")
    command = [binaries / "p2pctl", "policy", "disallow", "shop.Stock", "--caller=token", "--file", policy]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert "ci-bot may still call" in output and "shop may still" not in output
    command[2:5] = "allow", "shop.Stock", "--caller=token:ci"
    assert "write --caller ci" in subprocess.run(command, capture_output=True, text=True, check=True).stderr
