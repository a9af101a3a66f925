"""CI jobs exchange ID tokens for access tokens: the manual's jobs, the refusals, and the issuer's troubles."""

import base64
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from harness.process import ROOT, free_ports, is_open, wait_for
from harness.servers import TOOLS, install_from_npm

from .support.issuers import CA, GITHUB, GITLAB, SHA, Mock, Provider
from .support.mesh import Mesh
from .support.server import (
    serve_files,
)

BLOCKS = re.findall(r"^```yaml\n(.*?)^```", Path(ROOT, "docs/ci.md").read_text(), re.MULTILINE | re.DOTALL)
DOCUMENTS = [yaml.safe_load(block) for block in BLOCKS]
METHOD = "p2p.v1.TokenExchangeService/ExchangeToken"
RULE = {"issuer": "https://ci.example", "audience": "a", "claims": {"sub": "me"}, "subject": "ci", "policy": True}


def documented(key):
    return [document[key] for document in DOCUMENTS if key in document]


def rule_for(issuer, **changes):
    claims = {"sub": GITHUB["sub"]}
    trust = {"issuer": issuer.url, "ca_file": os.path.abspath(CA), "audience": "shop-prod-deploy", "claims": claims}
    return trust | {"subject": "ci-shop", "deploy": ["shop-api"]} | changes


class CiMesh(Mesh):
    """A coordinator, and two workers that provide shop-api. Jobs have no context and no admin's files."""

    def __init__(self, new_cluster):
        super().__init__(new_cluster("c1", "w1", "w2"))

    def start_coordinator(self, *rules, before=()):
        if rules:
            self.write_rules(rules)
        settings = {"audit_log": "c1.audit", "ssl_ca_key_file": self.cluster.key("ca")}
        self.c1 = self.start("c1", settings, before=before)

    def start_workers(self):
        port = serve_files(self.cluster)
        service = {"name": "shop-api", "upstream": f"http://127.0.0.1:{port}", "protocol": "http"}
        self.w1 = self.start("w1", {"services": [service]})
        self.start("w2", {"services": [service]})
        self.await_instances("c1", "shop-api", 2)

    def write_rules(self, rules):
        Path("c1.d").mkdir(mode=0o755, exist_ok=True)
        Path("c1.d/ci.yaml").touch(mode=0o644)
        Path("c1.d/ci.yaml").write_text(yaml.safe_dump({"token_exchange": list(rules)}))

    def reload(self, *rules):
        self.write_rules(rules)
        return self.cluster.attempt("config", "reload")

    def job(self, script, **variables):
        environment = os.environ | {"XDG_CONFIG_HOME": os.path.abspath("runner")} | variables
        return subprocess.run(["sh", "-ec", script], env=environment, capture_output=True, text=True, timeout=90)

    def exchange(self, id_token, at=None):
        command = f"p2pctl --endpoint={at or self.c1.address} --ca=certs/ca_cert.pem token exchange"
        return self.job(command, P2PCTL_ID_TOKEN=id_token)

    def refusal(self, id_token, code=4, at=None):
        done = self.exchange(id_token, at)
        assert (done.returncode, done.stdout) == (code, ""), done.stderr
        return done.stderr

    def audited(self, action):
        lines = wait_for(lambda: [line for line in Path("c1.audit").read_text().splitlines() if action in line], action)
        return [json.loads(line) for line in lines]


@pytest.fixture
def site(new_cluster):
    return CiMesh(new_cluster)


def github_job(site, issuer):
    [jobs] = documented("jobs")
    job = jobs["deploy"]
    assert job["permissions"]["id-token"] == "write"
    stored = {"vars.P2P_CA": Path("certs/ca_cert.pem").read_text(), "vars.P2P_ENDPOINT": site.c1.address}
    variables = {name: stored[value.strip("${} ")] for name, value in job["env"].items()}
    script = "".join(step.get("run", "") for step in job["steps"])
    return site.job(script, RUNNER_TEMP=os.getcwd(), **variables, **issuer.runner_environment())


def gitlab_job(site, issuer):
    [job] = documented("deploy")
    variables = {name: issuer.sign(**token) for name, token in job["id_tokens"].items()}
    stored = {"P2PCTL_CA": "certs/ca_cert.pem", "P2PCTL_ENDPOINT": site.c1.address}
    return site.job("\n".join(job["script"]), **variables, **stored)


@pytest.mark.parametrize(
    ("index", "claims", "run_job", "run"),
    [(0, GITHUB, github_job, {"run_id": "9001"}), (1, GITLAB, gitlab_job, {"job_id": "302"})],
    ids=["github", "gitlab"],
)
def test_the_manuals_job_deploys_and_other_jobs_are_refused(site, stack, index, claims, run_job, run):
    issuer = Mock(stack, claims)
    [rule] = documented("token_exchange")[index]
    site.start_coordinator(rule | {"issuer": issuer.url, "ca_file": os.path.abspath(CA)})
    assert issuer.paths == [], "a start asks no issuer"
    site.start_workers()
    Path("ssh").write_text('#!/bin/sh\necho "$1" >>restarted; env >>environment\n')
    Path("ssh").chmod(0o755)
    os.environ["PATH"] = f"{os.getcwd()}:{os.environ['PATH']}"
    Path("policy.yaml").write_text("default: deny\n")

    for other in (claims["sub"].replace("main", "fix"), claims["sub"].replace("shop", "fork")):
        issuer.claims["sub"] = other
        refused = run_job(site, issuer)
        assert refused.returncode == 4 and other in refused.stderr, refused.stderr
        assert "ci-shop" not in refused.stderr and claims["sub"] not in refused.stderr
        wait_for(lambda other=other: f'claim sub is "{other}"' in Path("c1.log").read_text(), "the log says why")
    assert not Path("restarted").exists()

    issuer.claims["sub"] = claims["sub"]
    issuer.failures = 1
    done = run_job(site, issuer)
    assert done.returncode == 0, done.stderr
    assert Path("restarted").read_text().split() == ["w1", "w2"]
    assert "default: deny" in site.cluster.p2pctl("policy", "get")

    [applied] = site.audited("ApplyPolicy")
    *denied, exchanged = site.audited(METHOD)
    assert [line["result"] for line in denied] == ["PERMISSION_DENIED"] * 2
    assert exchanged["claims"].items() >= (run | {"iss": issuer.url, "sub": claims["sub"], "sha": SHA}).items()
    for entry in (applied, *site.audited("RegistryService/Lease")):
        assert entry["by"] == "ci-shop" and f"token {entry['token_id']}," in exchanged["made"]
    unmasked = re.sub(r"::add-mask::\S+", "", done.stdout) + done.stderr
    for text in (unmasked, *(Path(name).read_text() for name in ("c1.log", "c1.audit", "environment"))):
        assert not re.search(r"eyJ[\w-]+\.eyJ", text), "no token is shown, logged or passed to the command"


def test_tokens_that_no_rule_vouches_for_are_refused(site, stack):
    github, other, unknown = (Mock(stack, GITHUB) for _ in range(3))
    site.start_coordinator()
    assert "no token_exchange rule" in site.refusal(github.sign())
    pinned = {"sub": GITHUB["sub"], "repository_id": "34"}
    assert site.reload(rule_for(github, claims=pinned), rule_for(other, audience="other")).returncode == 0
    token = site.exchange(github.sign()).stdout.strip()
    info = json.loads(site.cluster.p2pctl("token", "inspect", token, "-ojson"))
    assert "p2p.deploy.shop-api/*" in json.dumps(info) and "ci-shop" in json.dumps(info)

    for id_token, reason in [
        (unknown.sign(), "names the issuer"),
        (other.sign(iss=github.url), "signature is wrong"),
        (other.sign(), "no token_exchange rule matches"),
        (github.sign(aud="other"), "no token_exchange rule matches"),
        (github.sign(repository_id="35"), "no token_exchange rule matches"),
        (github.sign(exp=1), "expired"),
        (github.sign(padding="x" * 13_000), "larger than"),
        (token, "an access token"),
    ]:
        assert reason in site.refusal(id_token)
    assert "too large" in site.refusal(github.sign(padding="x" * 40_000), code=1)
    assert unknown.paths == []
    assert github.paths.count("/.well-known/jwks") == 1

    broken = site.reload(rule_for(github, ca_file="missing.pem"))
    assert broken.returncode != 0 and "missing.pem" in broken.stdout
    assert site.exchange(github.sign()).returncode == 0
    site.reload()
    site.refusal(github.sign())


def test_a_worker_gets_no_id_token_and_exchanges_none(site, stack):
    github = Mock(stack, GITHUB)
    site.start_coordinator(rule_for(github))
    site.start_workers()
    assert "was not sent" in site.refusal(github.sign(), at=site.w1.address)
    assert "was not sent" in site.refusal(github.sign(), at=f"http://{site.c1.address}")
    request = json.dumps({"id_token": github.sign()})
    for target, reason in [([], "not a coordinator"), (["--node=c1"], "directly")]:
        done = site.cluster.attempt("rpc", "call", METHOD, request, *target, at=site.w1.address)
        assert done.returncode != 0 and reason in done.stderr, done.stderr
    assert github.paths == []


@pytest.mark.parametrize(
    ("discovery", "keys", "reason"),
    [
        ({"issuer": "https://other.example"}, [], "names another issuer"),
        ({"jwks_uri": "http://127.0.0.1:1/keys"}, [], "not an https:// URL"),
        ({}, [{}] * 100, "more than 100 keys"),
        ({}, [{"x5c": ["A" * 300_000]}], "larger than"),
    ],
    ids=["issuer", "plain", "many", "large"],
)
def test_keys_from_a_bad_document_are_not_used(site, stack, discovery, keys, reason):
    github = Mock(stack, GITHUB)
    github.discovery |= discovery
    github.keys += keys
    site.start_coordinator(rule_for(github))
    assert reason in site.refusal(github.sign(), code=5)


def test_keys_come_through_the_proxy_and_are_verified_by_the_systems_cas(site, stack):
    github = Mock(stack, GITHUB)
    [port] = free_ports(1)
    proxy = [sys.executable, f"{ROOT}/scripts/samples/connect_proxy.py", str(port), "ci:secret"]
    variables = [f"https_proxy=http://ci:secret@127.0.0.1:{port}", f"SSL_CERT_FILE={CA}", "HTTPS_PROXY="]
    unset = [f"--unset={name}" for name in ("no_proxy", "NO_PROXY", "SSL_CERT_DIR")]
    site.start_coordinator(rule_for(github, ca_file=None), before=["env", *unset, *variables])
    assert "secret" not in site.refusal(github.sign(), code=5)
    site.cluster.run("proxy", proxy)
    wait_for(lambda: is_open(port), "the proxy listens")
    wait_for(lambda: site.exchange(github.sign()).returncode == 0, "the next fetch", interval=1)


def test_an_issuer_in_no_proxy_is_contacted_directly(site, stack):
    github = Mock(stack, GITHUB)
    variables = "https_proxy=http://127.0.0.1:1", "no_proxy=10.0.0.0/8 127.0.0.0/8", "NO_PROXY=other.example"
    site.start_coordinator(rule_for(github), before=["env", *variables])
    assert site.exchange(github.sign()).returncode == 0


def test_a_key_with_a_sign_byte_and_padding_works(site, stack):
    jenkins = Mock(stack, GITHUB)
    [key] = jenkins.keys
    modulus = base64.urlsafe_b64decode(key["n"] + "==")
    key["n"] = base64.b64encode(b"\0" + modulus).decode()
    site.start_coordinator(rule_for(jenkins))
    assert site.exchange(jenkins.sign()).returncode == 0


def test_trouble_with_the_issuers_ca_is_named_without_a_path(site, stack):
    untrusted, unreadable = Mock(stack, GITHUB), Mock(stack, GITHUB)
    Path("private-name.pem").write_text(Path(CA).read_text())
    other_ca = rule_for(untrusted, ca_file=site.cluster.certificate("ca"))
    site.start_coordinator(other_ca, rule_for(unreadable, ca_file=os.path.abspath("private-name.pem")))
    assert "is from a CA that the coordinator does not trust" in site.refusal(untrusted.sign(), code=5)
    os.remove("private-name.pem")
    assert "private-name" not in site.refusal(unreadable.sign(), code=5)
    wait_for(lambda: "private-name.pem" in Path("c1.log").read_text(), "the log has the path")
    assert site.c1.metric("p2p_authentication_failures_total", '{reason="id_token"}') == 0


def test_refusals_name_the_whole_subject_and_count_as_failed_authentications(site, stack):
    github = Mock(stack, GITHUB)
    site.cluster.settings["authentication_failures_max"] = 2
    site.start_coordinator(rule_for(github))
    workflow = "job_workflow_ref:acme/flows/.github/workflows/deploy.yml@refs/heads/main"
    for subject in f"repo:acme/shop:environment:prod:{workflow}", "repo:acme/shop:ref:refs/heads/fix#12":
        assert subject in site.refusal(github.sign(sub=subject))
    assert site.c1.metric("p2p_authentication_failures_total", '{reason="id_token"}') == 2
    expired = github.sign(exp=1)
    wait_for(lambda: site.exchange(expired) and site.c1.metric("p2p_authentication_blocked_addresses"), "the limit")
    assert site.exchange(github.sign()).returncode == 0


def test_the_current_rules_are_listed_with_their_files(site, stack):
    github = Mock(stack, GITHUB)
    site.cluster.settings["token_exchange"] = [rule_for(github, subject="main")]
    site.start_coordinator(rule_for(github))

    def listed():
        items = json.loads(site.cluster.p2pctl("token", "rules", "-ojson"))["items"]
        return [(item["subject"], os.path.relpath(item["file"]), item["deploy"]) for item in items]

    both = [("main", "c1.yaml", ["shop-api"]), ("ci-shop", "c1.d/ci.yaml", ["shop-api"])]
    assert listed() == both
    os.remove("c1.d/ci.yaml")
    assert listed() == both and f"sub={GITHUB['sub']}" in site.cluster.p2pctl("token", "rules")
    site.cluster.p2pctl("config", "reload")
    assert listed() == both[:1]


@pytest.mark.smoke
def test_a_real_provider_rotates_its_key_and_goes_down(site):
    install_from_npm(TOOLS / "oidc", ["oidc-provider@9.17.0"])
    provider = Provider(site.cluster)
    provider.start()
    site.start_coordinator(rule_for(provider, claims={"sub": "pipeline"}))
    first = provider.id_token("pipeline")
    assert site.exchange(first).returncode == 0
    assert 'sub "intern"' in site.refusal(provider.id_token("intern"))

    provider.stop()
    assert site.exchange(first).returncode == 0, "cached keys serve"
    provider.start()
    second = provider.id_token("pipeline")
    assert site.exchange(second).returncode == 0, "a new key is fetched at once"
    assert "does not publish the key" in site.refusal(first)

    provider.stop()
    site.c1.child.terminate()
    site.c1.child.wait()
    site.cluster.seed = ""
    site.start_coordinator()
    assert "Connection refused" in site.refusal(second, code=5)


@pytest.mark.namespaces
def test_root_and_the_node_agree_on_who_may_own_a_rule(hosts):
    [host] = hosts("c")
    host.run("install -D -m 644 /dev/null /etc/p2p/node.d/ci.yaml")
    (host.folder / "etc/node.d/ci.yaml").write_text(json.dumps({"token_exchange": [RULE]}))
    checks = "p2pctl config reload", "p2pctl config validate", "p2p-node --config /etc/p2p/node.yaml --check"
    for owner, is_ignored in ("p2p", False), ("nobody", True), ("root", False):
        host.run(f"chown {owner} /etc/p2p/node.d/ci.yaml")
        for check in *checks, "p2pctl doctor":
            done = host.attempt(check)
            assert ("ci.yaml are ignored" in done.stdout + done.stderr) == is_ignored, (owner, check, done)
