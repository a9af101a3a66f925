"""`p2pctl services connect`, which gives a laptop a local port for a service."""

import ctypes
import errno
import json
import socket
import subprocess
from pathlib import Path
from urllib.request import urlopen

import pytest

from harness.process import free_ports, is_open, wait_for

from .support.echo_client import echoes, serves
from .support.team import Team

ALLOW = 0x7FFF0000
FAIL_WITH = 0x00050000
EQUALS = 4


class Condition(ctypes.Structure):
    _fields_ = (("argument", ctypes.c_uint), ("operator", ctypes.c_int), ("values", ctypes.c_uint64 * 2))


def without_netlink():
    """Returns a function that denies netlink sockets to the process that calls it."""
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
    call = seccomp.seccomp_syscall_resolve_name(b"socket")
    netlink = ctypes.byref(Condition(0, EQUALS, (socket.AF_NETLINK, 0)))
    assert seccomp.seccomp_rule_add_array(rules, FAIL_WITH | errno.EAFNOSUPPORT, call, 1, netlink) == 0
    return lambda: seccomp.seccomp_load(rules)


@pytest.fixture
def team(new_cluster):
    return Team(new_cluster)


def test_a_port_that_cannot_tell_users_apart_opens_only_by_a_flag(pair, stack):
    port = free_ports(1)[0]
    admin = pair.cluster.as_admin()
    connect = [*admin, "services", "connect", f"--listen={port}"]
    options = {"preexec_fn": without_netlink(), "stderr": subprocess.PIPE, "text": True}
    refused = subprocess.run(connect, timeout=30, **options)
    assert refused.returncode == 1
    assert "cannot tell which user" in refused.stderr and "--allow-all-users" in refused.stderr

    opened = stack.enter_context(subprocess.Popen([*connect, "--allow-all-users"], **options))
    stack.callback(opened.kill)
    assert "Listening" in opened.stderr.readline()
    assert "Every user" in opened.stderr.readline()
    echo = ["curl", "-sS", "--json", '{"message": "hello"}', f"http://127.0.0.1:{port}/p2p.v1.SystemService/Echo"]
    assert "hello" in subprocess.check_output(echo, text=True)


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


@pytest.mark.smoke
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
