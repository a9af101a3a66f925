"""What a node's log and its audit log record, and what they leave out."""

import base64
import json
import re
import subprocess
from pathlib import Path

import pytest

from harness.process import free_ports, wait_for

from .support.mesh import Mesh
from .support.team import Team, audited


@pytest.fixture
def team(new_cluster):
    return Team(new_cluster)


def token_id(token):
    return json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["jti"]


@pytest.mark.smoke
def test_a_refused_token_is_logged_once_with_its_subject(pair):
    token = pair.cluster.p2pctl("token", "issue", "--subject=billing", "--scope=p2p.v1.ClusterService/ListNodes")
    pair.cluster.p2pctl("token", "revoke", "--subject=billing")
    for refused in [token] * 3 + [token[:-8] + "A" * 8]:
        assert pair.entry.get("/cluster/nodes", refused)[0] == 401
    log = Path(pair.entry.log)
    wait_for(lambda: "the signature was not made" in log.read_text(), "the last refusal is logged")
    revoked, forged = (line for line in log.read_text().splitlines() if "authentication failed" in line)
    assert "WARN" in revoked and "billing" in revoked and "revoked" in revoked
    assert "billing" not in forged and token not in log.read_text()
    assert token_id(token) in revoked and token_id(token) not in forged


def test_a_token_out_of_scope_is_logged_with_its_id(pair):
    token = pair.cluster.p2pctl("token", "issue", "--subject=billing", "--scope=shop.Prices/Ask")
    wait_for(lambda: pair.entry.get("/cluster/nodes", token)[0] == 403, "the refusal")
    log = Path(pair.entry.log)
    wait_for(lambda: "refused a caller with a valid token" in log.read_text(), "the refusal is logged")
    assert token_id(token) in log.read_text()


def test_a_refused_certificate_is_logged(pair, new_cluster):
    other = new_cluster("c")
    identity = ["--cert", other.certificate("admin"), "--key", other.key("admin")]
    assert subprocess.call(["curl", "-sk", *identity, f"https://{pair.entry.address}/health"]) != 0
    wait_for(lambda: "authentication failed" in Path(pair.entry.log).read_text(), "the refusal is logged")


def test_an_address_as_server_name_and_a_removed_listener_log_no_warning(new_cluster, stack):
    cluster = new_cluster("c")
    node = Mesh(cluster).start_managed(stack, "c")
    client = ["openssl", "s_client", "-connect", node.address, "-servername", "127.0.0.1"]
    subprocess.run(client, stdin=subprocess.DEVNULL, capture_output=True, check=True)
    for port in free_ports(8):
        cluster.p2pctl("listeners", "add", "db", "--protocol=tcp", f"--listen={port}", "--file=c.yaml")
        cluster.p2pctl("listeners", "remove", f"--listen={port}", "--file=c.yaml")
    node.stop()
    assert [line for line in Path(node.log).read_text().splitlines() if "SNI" in line or "not accepted" in line] == []


def test_the_audit_log_names_the_result_of_an_action(team):
    secret = team.cluster.p2pctl("cluster", "join-token", "create", "--node=w9")
    team.cluster.p2pctl("services", "register", "db", f"--upstream=tcp://127.0.0.1:{team.port}")
    assert re.fullmatch(r"join token \w+, expires 2.*Z", audited("c1", "CreateJoinToken")[0]["made"])
    wait_for(lambda: f"upstream tcp://127.0.0.1:{team.port}" in Path("c1.audit").read_text(), "the address")
    assert secret not in Path("c1.audit").read_text()
