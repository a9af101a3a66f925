"""The exit code of p2pctl follows its verdict on the cluster."""

import json
import os
import subprocess

import pytest

from harness.process import TIMEOUT, free_ports

from .support.findings import await_findings


@pytest.mark.smoke
def test_a_closed_pipe_keeps_the_exit_code_and_ends_a_watch(pair):
    def code_into_closed_pipe(*arguments):
        reader, writer = os.pipe()
        os.close(reader)
        with open(writer) as pipe:
            return subprocess.run([*pair.cluster.as_admin(), *arguments], stdout=pipe, timeout=TIMEOUT).returncode

    assert code_into_closed_pipe("cluster", "nodes", "--watch") == 0
    assert code_into_closed_pipe("cluster", "events", "--follow") == 0
    assert code_into_closed_pipe("rpc", "call", "grpc.health.v1.Health/Watch") == 65
    pair.services("register", "db", "--upstream=tcp://127.0.0.1:1")
    await_findings(pair.entry, ("no_provider", "db"))
    assert code_into_closed_pipe("cluster", "status") == code_into_closed_pipe("doctor") == 6


def test_a_stopped_server_is_one_finding_and_the_exit_code_follows_the_verdict(pair):
    assert pair.cluster.attempt("cluster", "status").returncode == 0
    pair.services("register", "db.cache", f"--upstream=tcp://127.0.0.1:{free_ports(1)[0]}")
    pair.awaits("db.cache", "not_serving")
    status = pair.cluster.attempt("cluster", "status")
    assert (status.returncode, "degraded" in status.stdout) == (6, True)
    findings = json.loads(pair.cluster.attempt("doctor", "-ojson").stdout)["items"]
    assert [finding["check"] for finding in findings if finding["subject"] == "db.cache"] == ["no_provider"]
    assert json.loads(pair.entry.get("/health")[1])["status"] == "healthy"
