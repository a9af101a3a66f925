"""A port on `localhost` accepts both addresses to which clients resolve that name."""

import json
import socket

import pytest

from harness.process import TIMEOUT, free_ports, is_open, wait_for

from .support.server import serve_tcp


def greet(connection):
    connection.sendall(b"hello")
    connection.sendall(connection.recv(1))


def greeting(host, port):
    with socket.create_connection((host, port), TIMEOUT) as client:
        return client.recv(5)


@pytest.mark.smoke
def test_a_listener_accepts_both_addresses_and_counts_them_together(pair, stack):
    port = pair.offer("db", serve_tcp(stack, greet))
    for host in "127.0.0.1", "::1":
        assert stack.enter_context(socket.create_connection((host, port), TIMEOUT)).recv(5) == b"hello"
    listed = json.loads(pair.cluster.p2pctl("listeners", "list", "-ojson"))["items"]
    assert [(item["listen"], int(item["connections"])) for item in listed] == [(f"127.0.0.1:{port}", 2)]


def test_a_connection_at_the_ipv6_address_outlasts_a_widening(pair, stack):
    port = pair.offer("db", serve_tcp(stack, greet))
    with socket.create_connection(("::1", port), TIMEOUT) as client:
        assert client.recv(5) == b"hello"
        file = f"--file={pair.cluster.directory}/entry.yaml"
        pair.cluster.p2pctl("listeners", "add", "db", f"--listen=0.0.0.0:{port}", file)
        client.sendall(b"x")
        assert client.recv(1) == b"x"


def test_a_listener_of_the_policy_frees_both_addresses(new_cluster):
    cluster, (port,) = new_cluster("c"), free_ports(1)
    cluster.start("c", settings={"policy_listener_ports": [port]}).await_ready()

    def accepts(host):
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as client:
            return client.connect_ex((host, port)) == 0

    for listen, wanted in (f"localhost:{port}", (True, True)), (f"127.0.0.1:{port}", (True, False)):
        cluster.apply(json.dumps({"listeners": [{"listen": listen, "nodes": ["c"]}]}))
        wait_for(lambda wanted=wanted: (accepts("127.0.0.1"), accepts("::1")) == wanted, f"{listen} is open")


def test_another_program_keeps_its_ipv6_address_until_a_reload_finds_it_free(new_cluster, stack):
    (port,) = free_ports(1)
    other = stack.enter_context(socket.create_server(("::1", port), family=socket.AF_INET6))
    cluster = new_cluster("c")
    node = cluster.start("c", settings={"listeners": [{"listen": port}]}).await_ready()
    node.await_output("another program has this address")
    wait_for(lambda: is_open(port), "IPv4 is served")
    other.close()
    cluster.p2pctl("config", "reload")
    socket.create_connection(("::1", port), TIMEOUT).close()


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_services_connect_accepts_both_addresses(pair, stack, host):
    pair.offer("db", serve_tcp(stack, greet))
    pair.cluster.p2pctl("policy", "allow", "db", "--caller=admin")
    (port,) = free_ports(1)
    command = [*pair.cluster.as_admin(), "services", "connect", "db", f"--listen=localhost:{port}"]
    pair.cluster.run("connect", command).await_output("Listening on")
    assert greeting(host, port) == b"hello"
