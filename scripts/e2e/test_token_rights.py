"""Tokens that may view, deploy or change the policy: what each may do, and where it may go."""

import os
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from .support.team import Team, audited
from .support.tokens import issue, start_with_outbound_workers, with_token

FLAGS = {"view": "--view", "deploy": "--deploy shop-api", "policy": "--policy"}
LINES = Path(__file__).with_name("rights.txt").read_text().splitlines()[1:]
TABLE = {method: set(rights) for method, *rights in map(str.split, LINES)}
# The field `state` of SetServiceStateRequest.
DRAINING, DISABLED = b"\x10\x02", b"\x10\x03"
REGISTRY = "p2p.v1.RegistryService"


@pytest.fixture
def team(new_cluster):
    return Team(new_cluster)


def field(number, text):
    return bytes([number << 3 | 2, len(text)]) + text.encode()


@pytest.fixture
def site(new_cluster):
    return start_with_outbound_workers(new_cluster)


@pytest.mark.parametrize("right", FLAGS)
def test_a_right_includes_exactly_its_methods(team, right):
    listed = re.findall(r"(?m)^(?:p2p|grpc)\.\S+", team.cluster.p2pctl("rpc", "list"))
    assert set(listed) == set(TABLE)
    guarded = {method for method, rights in TABLE.items() if "any" not in rights}
    granted = {method for method, rights in TABLE.items() if right in rights}
    issuer = team.issue(f"{FLAGS[right]} --may-issue ci-*")
    delegated = team.expect(0, issuer, f"token issue --ttl 1h --subject ci-1 {FLAGS[right]}").split()[0]
    for token in team.issue(FLAGS[right]), delegated:
        assert {method for method in guarded if team.admits(token, method)} == granted
        generic = granted if right == "view" else set()
        assert {method for method in TABLE if team.admits_json(token, method)} == generic
        for way in "Call", "Broadcast":
            assert {
                method for method in TABLE if team.admits(token, f"p2p.v1.RpcService/{way}", field(1, method))
            } == generic
        assert not team.admits(token, "shop-api/GET")
    for method in TABLE.keys() - {"p2p.v1.AuthService/IssueToken"}:
        assert not team.admits(issuer, "p2p.v1.AuthService/IssueToken", field(1, "ci-1") + field(2, method)), method
    for other in {*FLAGS.values(), "--deploy billing"} - {FLAGS[right]}:
        team.expect(4, issuer, f"token issue --ttl 1h --subject ci-1 {other}")


def test_no_other_scope_gains_a_right(team):
    services = " ".join(f"p2p.v1.{name}Service" for name in ("Auth", "Policy", "Registry", "System"))
    token = team.issue(f"--scope * {services}")
    for method in "PolicyService/ApplyPolicy", "RegistryService/SetServiceState", "SystemService/Examine":
        assert not team.admits(token, f"p2p.v1.{method}")
    for flag in FLAGS.values():
        team.expect(4, token, f"token issue --ttl 1h --subject x {flag}")
    disguised = "_hyphenated.p2p.deploy.shop_hapi"
    escaped = team.expect(0, token, f"token issue --ttl 1h --subject x --scope {disguised}").split()[0]
    team.expect(4, escaped, "services drain shop-api --node w1")
    mixture = field(1, "x") + field(2, "p2p.policy/*") + field(2, "*")
    assert team.status(token, "p2p.v1.AuthService/IssueToken", mixture) == grpc.StatusCode.INVALID_ARGUMENT


@pytest.mark.smoke
def test_a_deployer_changes_only_its_service(team):
    token = team.issue(FLAGS["deploy"])
    for at, node in (None, "--node w1"), (team.socket, ""):
        team.expect(0, token, f"services drain shop-api --wait 0 --end-streams {node}", at)
        team.expect(0, token, f"services enable shop-api --instance default --wait 30s {node}", at)
        assert "--deploy billing" in team.expect(4, token, f"services drain billing {node}", at)
        team.expect(4, token, f"services disable shop-api --yes {node}", at)
    assert not team.admits(token, f"{REGISTRY}/EndStreams", field(1, "billing"))
    assert team.admits(token, f"{REGISTRY}/Lease", field(2, "shop-api"))
    assert not team.admits(token, f"{REGISTRY}/Lease", field(2, "shop-api") + field(2, "billing"))
    for state, is_allowed in (DRAINING, True), (DISABLED, False):
        assert team.admits(token, f"{REGISTRY}/SetServiceState", field(1, "shop-api") + state) == is_allowed
    assert "--node w1" in team.expect(3, token, "services drain shop-api")
    [issued] = audited("c1", "IssueToken")
    assert issued["made"].startswith(f"token {audited('c1', 'ControlService')[0]['token_id']}, expires 2")
    for _ in range(2):
        team.cluster.p2pctl("token", "revoke", f"--token={token}")
    team.expect(4, token, "services drain shop-api --node w1")


def test_p2pctl_sends_no_worker_a_token_that_may_write(team, stack):
    calls = []

    class Recorder(grpc.GenericRpcHandler):
        def service(self, details):
            calls.append(details)

    worker = grpc.server(ThreadPoolExecutor(1), [Recorder()])
    identity = Path(team.cluster.key("w1")).read_bytes(), Path(team.cluster.certificate("w1")).read_bytes()
    address = f"127.0.0.1:{worker.add_secure_port('127.0.0.1:0', grpc.ssl_server_credentials([identity]))}"
    worker.start()
    stack.callback(worker.stop, 0)
    token = team.issue("--deploy shop-api --policy --may-issue ci-*")
    for line in "services drain shop-api", "policy history", "token issue --subject ci-1 --view", "top --once":
        assert "a coordinator's --endpoint" in team.expect(4, token, line, address)
    assert "was not sent" in team.expect(0, token, "token inspect", address)
    assert "was not sent" in team.expect(4, token, "policy get", team.socket)
    assert not calls
    subprocess.run(team.command(team.issue("--view"), "cluster nodes", address))
    assert calls


def test_no_node_forwards_a_token_that_may_write(new_cluster):
    team = Team(new_cluster, access=[{"methods": [f"{REGISTRY}/ListServices"], "allow": ["node"]}])
    token, at_worker = team.issue("--deploy shop-api --policy"), ("p2p-target-node", "w1")
    # The worker refuses whatever arrives with a token.
    assert not team.admits(team.issue("--view"), f"{REGISTRY}/ListServices", b"", at_worker)
    assert team.status(token, f"{REGISTRY}/ListServices", b"", at_worker) == grpc.StatusCode.OK
    for method in "SetServiceState", "EndStreams", "GetDescriptors":
        assert not team.admits(token, f"{REGISTRY}/{method}", field(1, "shop-api"), at_worker)
    assert "token" not in Path("w1.audit").read_text()


def test_the_latest_release_honours_the_rights_of_new_tokens(new_cluster, released_binaries):
    team = Team(new_cluster, released_binaries / "p2p-node")
    deployer, viewer = team.issue(FLAGS["deploy"]), team.issue("--view")
    team.expect(0, viewer, "cluster nodes", team.w1.address)
    team.expect(4, viewer, "services drain shop-api", team.socket)
    team.expect(4, deployer, "services drain billing", team.socket)
    team.expect(0, deployer, "services drain shop-api", team.socket)
    team.expect(0, deployer, "services enable shop-api --node w1 --wait 30s")


@pytest.mark.namespaces
def test_a_listed_user_finishes_a_drain(new_cluster, binaries):
    team = Team(new_cluster, access=[{"methods": [f"{REGISTRY}/SetServiceState"], "allow": ["uid:1234"]}])
    os.chmod(".", 0o755)
    shutil.copy(binaries / "p2pctl", "ctl")
    for uid, code in (1234, 0), (1235, 4):
        user = f"setpriv --reuid={uid} --clear-groups env XDG_CONFIG_HOME=/none ./ctl --endpoint {team.socket} services"
        for line in "drain shop-api", "drain shop-api --wait 0 --end-streams", "enable shop-api --wait 30s":
            assert subprocess.call(f"{user} {line}".split()) == code
        assert subprocess.call(f"{user} deploy shop-api --allow-outage --min-healthy 1s -- true".split()) == code
    assert "`access` rule" in team.expect(4, team.issue(FLAGS["deploy"]), "services drain shop-api", team.socket)


def test_a_job_with_an_empty_secret_is_sent_for_its_token(site):
    cluster = site.cluster
    output = with_token(cluster, "", "services deploy api --all -- true").stderr
    assert "P2PCTL_TOKEN" in output and "certs issue" not in output


def test_without_the_first_coordinator_a_deployer_is_sent_to_the_hosts_socket(new_cluster):
    cluster = new_cluster("c", "w")
    coordinator = cluster.start("c", settings={"ssl_ca_key_file": cluster.key("ca")}).await_ready()
    worker = cluster.start("w").await_ready()
    token = issue(cluster, "--deploy=api")
    assert "at its socket" not in with_token(cluster, token, "services drain api --node=nobody").stderr
    coordinator.stop()
    for at in coordinator.address, worker.address:
        for line in "services drain api --node=w", "services deploy api --all -- true":
            assert "at its socket, without a token" in with_token(cluster, token, line, at).stderr
    assert "at its socket" in cluster.attempt("services", "drain", "api", "--node=w", at=worker.address).stderr
