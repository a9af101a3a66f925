"""No finding, warning or exit code says that all is well while clients are refused, or are about to be."""

import json
import os
import shlex
import signal
import socket
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from harness.process import PATIENCE, free_ports, is_open, wait_for

from .support.echo_client import echoes
from .support.findings import await_findings, findings, get
from .support.server import (
    serve_files,
    serve_tcp,
)


@pytest.fixture
def database(pair, stack):
    """The port of a listener for the TCP service db, which the workload app may call."""
    return pair.offer("db", serve_tcp(stack))


def serves(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as connection:
        return echoes(connection)
    return False


def fix_of(cluster, check):
    items = json.loads(cluster.attempt("doctor", "-ojson").stdout)["items"]
    [finding] = [item for item in items if item["check"] == check]
    return finding["what"], finding["fix"]


def test_a_listener_that_refuses_every_host_name_is_a_finding(pair):
    port = pair.offer("api", serve_files(pair.cluster), "http")
    assert [get(port, "/", Host="shop.example") for _ in range(2)] == [403] * 2
    assert findings(pair.provider) == set()
    assert get(port, "/", Host="shop.example") == 403
    await_findings(pair.provider, ("listener_refuses", "entry"))
    assert "does not accept the name shop.example" in fix_of(pair.cluster, "listener_refuses")[0]

    # The stack refuses the request of a foreign page, and the listener only explains that.
    assert get(port, "/", Origin="https://other.example") == 403
    [listener] = json.loads(pair.cluster.p2pctl("listeners", "list", "-ojson"))["items"]
    assert listener["refusals"] == 4
    assert get(port, "/") == 200
    assert findings(pair.provider) == set()


def test_a_denied_workload_is_a_finding_until_its_advice_is_followed(pair, database):
    pair.cluster.p2pctl("policy", "allow", "other", "--workload=cron", "--nodes=entry", "--providers=provider")
    port = pair.listen("db", "--workload=cron")
    assert serves(database) and not any(serves(port) for _ in range(3))
    await_findings(pair.entry, ("workload_denied", "db"), ("listener_refuses", "entry"))
    what, fix = fix_of(pair.cluster, "workload_denied")
    assert "workload:cron" in what
    pair.cluster.p2pctl(*shlex.split(fix.split("`")[1])[1:])
    assert serves(port)
    await_findings(pair.entry)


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


def test_a_rate_limit_for_a_workload_without_its_prefix_is_warned_of(pair, database):
    rules = "[{clients: [app], requests: 1, burst: 2}]"
    done = pair.cluster.attempt("config", "set", "rate_limit_overrides", rules, "--file=entry.yaml", "--reload")
    assert done.returncode == 0 and "did you mean workload:app?" in done.stderr
    assert "did you mean workload:app?" in fix_of(pair.cluster, "config_callers")[0]


def test_connect_names_the_revocation_of_its_token(pair, database, stack):
    cluster = pair.cluster
    token = cluster.p2pctl("token", "issue", "--subject=dana", "--scope=db")
    [port] = free_ports(1)
    credentials = f"--endpoint={cluster.seed}", "--ca=certs/ca_cert.pem", f"--token={token}"
    cluster.run("connect", ["p2pctl", *credentials, "services", "connect", "db", f"--listen={port}"])
    wait_for(lambda: is_open(port) and serves(port), "the port leads to db")
    connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
    assert echoes(connection)
    cluster.p2pctl("token", "revoke", "--subject=dana")
    wait_for(lambda: "revoked" in Path("connect.log").read_text(), "connect says why")
    assert "docs.rs" not in Path("connect.log").read_text()


def test_a_closed_pipe_keeps_the_exit_code_and_ends_a_watch(pair):
    def code_into_closed_pipe(*arguments):
        reader, writer = os.pipe()
        os.close(reader)
        with open(writer) as pipe:
            return subprocess.run([*pair.cluster.as_admin(), *arguments], stdout=pipe, timeout=PATIENCE).returncode

    assert code_into_closed_pipe("cluster", "nodes", "--watch") == 0
    assert code_into_closed_pipe("cluster", "events", "--follow") == 0
    assert code_into_closed_pipe("rpc", "call", "grpc.health.v1.Health/Watch") == 65
    pair.services("register", "db", "--upstream=tcp://127.0.0.1:1")
    await_findings(pair.entry, ("no_provider", "db"))
    assert code_into_closed_pipe("cluster", "status") == code_into_closed_pipe("doctor") == 6


def test_a_forgotten_host_is_not_expected_to_get_the_policy(pair):
    pair.provider.stop(signal.SIGKILL)
    wait_for(lambda: pair.entry.states()["provider"] == "down", "the host is down")
    assert json.loads(pair.cluster.p2pctl("policy", "default", "deny", "-ojson"))["absent"] == ["provider"]
    pair.cluster.p2pctl("cluster", "forget", "provider")
    assert json.loads(pair.cluster.p2pctl("policy", "default", "allow", "-ojson"))["absent"] == []


def test_the_paths_of_a_context_are_relative_to_its_file_and_advice_quotes_its_name(pair):
    files = {"ca": "../certs/ca_cert.pem", "cert": "../certs/admin_cert.pem", "key": "../certs/admin_key.pem"}
    contexts = [{"name": "shop", "endpoint": pair.cluster.seed, **files}]
    Path("p2pctl/config.yaml").write_text(json.dumps({"current": "shop", "contexts": contexts}))
    subprocess.run(["p2pctl", "cluster", "nodes"], check=True)
    added = pair.cluster.p2pctl("context", "add", "my shop")
    subprocess.run(added.split("`")[1], shell=True, check=True)
    text = Path("p2pctl/config.yaml").read_text()
    assert "current: my shop" in text and files["ca"] in text


@pytest.mark.namespaces
def test_leave_names_the_services_that_no_other_host_serves(hosts):
    coordinator, worker = hosts("c-1", "w-1")
    for host, name in (coordinator, "shared"), (worker, "shared"), (worker, "db"), (worker, "parked"):
        host.run(f"p2pctl services register {name} --upstream tcp://127.0.0.1:1 --health none")
    worker.run("p2pctl services drain parked")
    wait_for(lambda: "no other host serves db;" in worker.attempt("p2pctl leave --dry-run").stderr, "only db is named")


def test_doctor_says_when_its_list_is_cut(new_cluster):
    names = ["entry", "second", "third"]
    cluster = new_cluster(*names)
    [closed] = free_ports(1)
    for name in names:
        services = [{"name": f"{name}{number}", "upstream": f"tcp://127.0.0.1:{closed}"} for number in range(100)]
        cluster.start(name, settings={"services": services}).await_ready()
    wait_for(lambda: "only the 256 most urgent" in cluster.attempt("doctor").stderr, "doctor names its limit")
