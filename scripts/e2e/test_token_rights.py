"""Tokens that may view, deploy or change the policy: what each may do, and where it may go."""

import json
import os
import re
import shlex
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from urllib.request import urlopen

import grpc
import pytest

from harness.process import free_ports, wait_for

from .support.mesh import Mesh
from .support.server import (
    serve_files,
)

FLAGS = {"view": "--view", "deploy": "--deploy shop-api", "policy": "--policy"}
LINES = Path(__file__).with_name("rights.txt").read_text().splitlines()[1:]
TABLE = {method: set(rights) for method, *rights in map(str.split, LINES)}
# The field `state` of SetServiceStateRequest.
DRAINING, DISABLED = b"\x10\x02", b"\x10\x03"
REGISTRY = "p2p.v1.RegistryService"


class Team(Mesh):
    """A coordinator, and a worker that provides shop-api and billing."""

    def __init__(self, new_cluster, binary=None, **settings):
        cluster = new_cluster("c1", "w1", rate_limit_enabled=False)
        super().__init__(cluster)
        self.port = serve_files(cluster)
        upstream = {"upstream": f"http://127.0.0.1:{self.port}", "protocol": "http"}
        self.socket = f"unix:{cluster.directory}/w1.sock"
        settings |= {"services": [upstream | {"name": it} for it in ("shop-api", "billing")]}
        settings |= {"audit_log": "w1.audit", "listen_socket": self.socket.removeprefix("unix:")}
        self.c1 = self.start("c1", {"audit_log": "c1.audit", "ssl_ca_key_file": cluster.key("ca")})
        self.w1 = self.start("w1", settings, binary)
        cluster.await_serving(2)

    def issue(self, flags):
        token = self.cluster.p2pctl("token", "issue", "--subject=ci", *shlex.split(flags))
        wait_for(lambda: self.w1.get("/livez", token)[0] == 200, "w1 knows the signing key")
        return token

    def command(self, token, line, at=None):
        who = [f"--endpoint={at or self.c1.address}", "--ca=certs/ca_cert.pem", f"--token={token}"]
        return ["p2pctl", *who, *shlex.split(line)]

    def expect(self, code, token, line, at=None):
        done = subprocess.run(self.command(token, line, at), capture_output=True, text=True, timeout=60)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def status(self, token, method, request=b"", *metadata):
        credentials = grpc.ssl_channel_credentials(Path("certs/ca_cert.pem").read_bytes())
        with grpc.secure_channel(self.c1.address, credentials) as channel:
            headers = [("authorization", f"Bearer {token}"), *metadata]
            try:
                next(channel.unary_stream(f"/{method}")(request, metadata=headers, timeout=5), None)
            except grpc.RpcError as error:
                return error.code()
            return grpc.StatusCode.OK

    def admits(self, *arguments):
        return self.status(*arguments) != grpc.StatusCode.PERMISSION_DENIED

    def admits_json(self, token, method):
        with closing(HTTPSConnection(self.c1.address, context=self.cluster.tls)) as connection:
            headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
            connection.request("POST", "/rpc", json.dumps({"jsonrpc": "2.0", "id": 1, "method": method}), headers)
            response = connection.getresponse()
            return response.status != 403 and "DENIED" not in str(json.load(response).get("error"))


@pytest.fixture
def team(new_cluster):
    return Team(new_cluster)


def field(number, text):
    return bytes([number << 3 | 2, len(text)]) + text.encode()


def audited(node, act):
    def lines():
        return [json.loads(it) for it in Path(f"{node}.audit").read_text().splitlines() if f'/{act}"' in it]

    return wait_for(lines, f"the audit line of {act}")


@pytest.mark.parametrize("right", FLAGS)
def test_a_right_includes_exactly_its_methods(team, right):
    listed = re.findall(r"(?m)^(?:p2p|grpc)\.\S+", team.cluster.p2pctl("rpc", "list"))
    assert set(listed) == set(TABLE)
    guarded = {method for method, rights in TABLE.items() if "any" not in rights}
    granted = {method for method, rights in TABLE.items() if right in rights}
    issuer = team.issue(f"{FLAGS[right]} --may-issue ci-*")
    delegated = team.expect(0, issuer, f"token issue --ttl 1h --subject ci-1 {FLAGS[right]}").split()[0]
    for token in team.issue(FLAGS[right]), delegated:
        assert {it for it in guarded if team.admits(token, it)} == granted
        generic = granted if right == "view" else set()
        assert {it for it in TABLE if team.admits_json(token, it)} == generic
        for way in "Call", "Broadcast":
            assert {it for it in TABLE if team.admits(token, f"p2p.v1.RpcService/{way}", field(1, it))} == generic
        assert not team.admits(token, "shop-api/GET")
    for method in TABLE.keys() - {"p2p.v1.AuthService/IssueToken"}:
        assert not team.admits(issuer, "p2p.v1.AuthService/IssueToken", field(1, "ci-1") + field(2, method)), method
    for other in {*FLAGS.values(), "--deploy billing"} - {FLAGS[right]}:
        team.expect(4, issuer, f"token issue --ttl 1h --subject ci-1 {other}")


def test_no_other_scope_gains_a_right(team):
    services = " ".join(f"p2p.v1.{it}Service" for it in ("Auth", "Policy", "Registry", "System"))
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


def test_p2pctl_shows_no_worker_a_token_that_may_write(team, stack):
    seen = []

    class Recorder(grpc.GenericRpcHandler):
        def service(self, details):
            seen.append(details)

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
    assert not seen
    subprocess.run(team.command(team.issue("--view"), "cluster nodes", address))
    assert seen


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


def test_a_laptop_reaches_an_http_service_with_the_token_of_its_context(team):
    Path("ci.token").write_text(team.issue("--scope shop-api"))
    context = {"name": "shop", "endpoint": team.w1.address, "ca": "../certs/ca_cert.pem", "token": "../ci.token"}
    Path("p2pctl/config.yaml").write_text(json.dumps({"current": "shop", "contexts": [context]}))
    [port] = free_ports(1)
    team.cluster.run("connect", ["p2pctl", "services", "connect", "shop-api", f"--listen={port}"])
    wait_for(lambda: "Listening" in Path("connect.log").read_text(), "the port")
    with urlopen(f"http://127.0.0.1:{port}/") as response:
        assert response.status == 200
    # With flags of its own, the admin is not taken for the token.
    team.cluster.p2pctl("cluster", "join-token", "list")


def test_the_audit_log_names_what_an_act_has_made(team):
    secret = team.cluster.p2pctl("cluster", "join-token", "create", "--node=w9")
    team.cluster.p2pctl("services", "register", "db", f"--upstream=tcp://127.0.0.1:{team.port}")
    assert re.fullmatch(r"join token \w+, expires 2.*Z", audited("c1", "CreateJoinToken")[0]["made"])
    wait_for(lambda: f"upstream tcp://127.0.0.1:{team.port}" in Path("c1.audit").read_text(), "the address")
    assert secret not in Path("c1.audit").read_text()
