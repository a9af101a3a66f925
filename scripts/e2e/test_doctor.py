"""A check says what it has left out, and advice leads somewhere."""

import ctypes
import json
import os
import socket
import struct
import subprocess
from pathlib import Path

import pytest

from harness.process import wait_for

from .support.mesh import OUTBOUND_ONLY, Mesh

SO_ATTACH_FILTER = 26


@pytest.fixture
def site(new_cluster):
    """A coordinator that relays for the outbound-only workers w and x."""
    mesh = Mesh(new_cluster("c", "w", "x", rate_limit_enabled=False))
    coordinator = mesh.start("c", {"ssl_ca_key_file": mesh.cluster.key("ca")})
    for name in "wx":
        mesh.start(name, OUTBOUND_ONLY)
    wait_for(lambda: list(coordinator.states().values()) == ["alive"] * 3, "all meet")
    return mesh


def issue(cluster, *flags, subject="ci"):
    return cluster.p2pctl("token", "issue", f"--subject={subject}", *flags)


def with_token(cluster, token, line, at=None):
    command = ["p2pctl", f"--endpoint={at or cluster.seed}", "--ca=certs/ca_cert.pem", *line.split()]
    return subprocess.run(command, env=os.environ | {"P2PCTL_TOKEN": token}, capture_output=True, text=True, timeout=60)


def checks(done):
    return sorted((it["subject"], it["check"]) for it in json.loads(done.stdout)["items"] if it["subject"] != "c")


def test_doctor_examines_outbound_only_nodes_with_a_token_and_otherwise_names_them(site):
    cluster = site.cluster
    token = issue(cluster, "--view")
    wait_for(lambda: "refused" not in with_token(cluster, token, "doctor").stdout, "all know the signing key")
    assert not checks(with_token(cluster, token, "doctor -ojson"))
    site.configure("w", prot=8001)
    assert [subject for subject, _ in checks(with_token(cluster, token, "doctor -ojson"))] == ["w"]

    as_admin = cluster.attempt("doctor", "-ojson")
    assert "Not examined, because they are outbound-only: w, x." in as_admin.stderr and not checks(as_admin)
    assert json.loads(as_admin.stdout)["not_examined"] == ["w", "x"]


def test_doctor_lists_a_dead_node_once(site):
    cluster, nodes = site.cluster, site.nodes
    nodes["w"].child.kill()
    wait_for(lambda: nodes["c"].states()["w"] == "down", "w is down", 60)
    assert checks(cluster.attempt("doctor", "-ojson")) == [("w", "node_down")]
    assert "because they are down: w" in with_token(cluster, issue(cluster, "--deploy=api"), "doctor").stderr


def test_doctor_blames_no_list_of_coordinators_for_one_that_is_down(new_cluster):
    cluster = new_cluster("c", "d:coordinator", "w", rate_limit_enabled=False)
    first = cluster.start("c").await_ready()
    second = cluster.start("d").await_ready()
    worker = cluster.start("w").await_ready()
    wait_for(lambda: list(worker.states().values()) == ["alive"] * 3, "all meet")
    # Stands for an address that the coordinator does not advertise, such as a forwarded port.
    path = Path("w.yaml")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"coordinator_addresses": [f"127.0.0.2:{first.port}"]}))
    cluster.p2pctl("config", "reload", at=worker.address)
    assert ("w", "coordinator_addresses") in checks(cluster.attempt("doctor", "-ojson", at=second.address))
    first.child.kill()
    wait_for(lambda: worker.states()["c"] == "down", "c is down", 60)
    assert ("w", "coordinator_addresses") not in checks(cluster.attempt("doctor", "-ojson", at=second.address))


def test_status_says_that_a_deployer_sees_no_services(site):
    cluster = site.cluster
    token = issue(cluster, "--deploy=api")
    shown = with_token(cluster, token, "cluster status").stdout
    assert "members are healthy" in shown and "services were not examined: that takes a token with --view" in shown
    assert json.loads(with_token(cluster, token, "cluster status -ojson").stdout)["services_examined"] is False
    assert json.loads(cluster.p2pctl("cluster", "status", "-ojson"))["services_examined"] is True


def test_doctor_reports_its_own_token_only_on_request(site):
    cluster = site.cluster
    token = issue(cluster, "--view", "--ttl=8d")
    ending = ("your token", "token_expiry")
    assert ending in checks(with_token(cluster, token, "doctor -ojson --expires-within=9d"))
    assert ending not in checks(with_token(cluster, token, "doctor -ojson --expires-within=7d"))
    assert ending not in checks(with_token(cluster, token, "doctor -ojson"))
    daily = issue(cluster, "--view", "--ttl=1d")
    assert ending not in checks(with_token(cluster, daily, "doctor -ojson --expires-within=7d"))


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


def test_a_job_with_an_empty_secret_is_sent_for_its_token(site):
    cluster = site.cluster
    said = with_token(cluster, "", "services deploy api --all -- true").stderr
    assert "P2PCTL_TOKEN" in said and "certs issue" not in said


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


def test_a_context_may_name_files_in_the_home_directory(site):
    cluster = site.cluster
    Path("my.token").write_text(issue(cluster, "--view"))
    context = {"name": "shop", "endpoint": cluster.seed, "ca": "~/certs/ca_cert.pem", "token": "~/my.token"}
    path = Path("p2pctl/config.yaml")
    path.write_text(json.dumps({"contexts": [context]}))
    for line in "context use shop", "cluster nodes":
        subprocess.check_call(["p2pctl", *line.split()], env=os.environ | {"HOME": os.getcwd()}, cwd="/")
    assert "~/my.token" in path.read_text()


def test_a_seed_that_vanishes_during_a_handshake_is_dialled_again_soon(new_cluster, stack):
    seed = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    # Well below the 30 s that a handshake may take at a busy host.
    seed.settimeout(20)
    address = f"127.0.0.1:{seed.getsockname()[1]}"
    new_cluster("c", "w").start("w", settings={"coordinator_addresses": [address]})
    first = stack.enter_context(seed.accept()[0])
    assert first.recv(1)
    # A classic BPF program of one instruction, `ret #0`, drops every packet.
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))
    first.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(drop_all)))
    stack.enter_context(seed.accept()[0])
