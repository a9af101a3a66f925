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
    assert done.returncode == 2 and "a listener allows only callers that a rule names" in done.stderr


def test_a_grant_says_once_that_its_service_is_missing(pair):
    done = pair.cluster.attempt("policy", "allow", "later", "--caller=dana", "--providers=provider")
    assert done.returncode == 0 and done.stderr.count("no node provides later now") == 1, done.stderr


def test_a_forgotten_host_is_not_expected_to_get_the_policy(pair):
    pair.provider.stop(signal.SIGKILL)
    wait_for(lambda: pair.entry.states()["provider"] == "down", "the host is down")
    assert json.loads(pair.cluster.p2pctl("policy", "default", "deny", "-ojson"))["absent"] == ["provider"]
    pair.cluster.p2pctl("cluster", "forget", "provider")
    assert json.loads(pair.cluster.p2pctl("policy", "default", "allow", "-ojson"))["absent"] == []


def test_a_pipeline_stops_only_for_a_direct_edit(site):
    cluster = site.cluster
    token = issue(cluster, "--policy", subject="git")

    def merge(comment, flags=""):
        rules = "access: [{methods: [api/*], allow: [dana, erin]}]\nproviders: [{services: [api], nodes: [w1]}]"
        Path("git.yaml").write_text(f"# {comment}\n{rules}\n")
        return with_token(cluster, token, f"policy apply git.yaml {flags}")

    assert [merge("first").returncode, merge("second").returncode] == [0, 0]
    cluster.p2pctl("policy", "disallow", "api", "--caller=dana")
    stopped = merge("third")
    assert stopped.returncode == 2 and "spiffe://bench/admin/admin applied version 3" in stopped.stderr
    assert merge("third", "--base-version=3").returncode == 0
    cluster.p2pctl("policy", "disallow", "api", "--caller=dana")
    assert [merge("fourth", "--yes").returncode, merge("fifth").returncode] == [0, 0]


def test_apply_stops_for_a_split_that_has_no_instance(pair, database):
    routes = "routes: [{methods: [db/*], split: [{labels: {release: v2}, weight: 1}]}]"
    Path("split.yaml").write_text(f"{pair.cluster.p2pctl('policy', 'get')}\n{routes}\n")
    stopped = pair.cluster.attempt("policy", "apply", "split.yaml")
    assert stopped.returncode == 2 and "fail the calls of db" in stopped.stderr, stopped.stderr
    assert serves(database)
    pair.cluster.p2pctl("policy", "apply", "split.yaml", "--yes")
    pair.cluster.p2pctl("policy", "rollback")


def test_disallowing_tokens_names_the_subjects_that_remain(binaries, tmp_path):
    policy = tmp_path / "policy.yaml"
    rule = {"methods": ["shop.Stock/*"], "allow": ["token", "ci-bot", "workload:shop"]}
    policy.write_text(f"default: deny\nworkloads: {{shop: {{nodes: [w]}}}}\naccess:\n  - {json.dumps(rule)}\n")
    command = [binaries / "p2pctl", "policy", "disallow", "shop.Stock", "--caller=token", "--file", policy]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert "ci-bot may still call" in output and "shop may still" not in output
    command[2:5] = "allow", "shop.Stock", "--caller=token:ci"
    assert "write --caller ci" in subprocess.run(command, capture_output=True, text=True, check=True).stderr
