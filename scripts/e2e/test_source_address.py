"""A server on loopback sees its clients at the host's own address, and so does not trust them as local."""

import json
import signal
import socket

import pytest

from harness import namespaces, servers
from harness.process import run, wait_for

from .support.server import serve_grpc, serve_http

pytestmark = pytest.mark.namespaces

NGINX = servers.NGINX % ("nginx", 8080, "root .; %s deny all;")
SERVING = b"\x08\x01"


@pytest.fixture
def programs():
    """As a fixture, it also runs before a test enters its namespaces, from which no registry can be reached."""
    servers.install_postgresql()
    servers.install_redis()
    servers.install_from_debian(["nginx"], ["nginx"])


@pytest.fixture
def offer(programs, hosts):
    """Returns the server's host, the client's, and the README's two commands."""
    if not namespaces.is_inside():
        return None
    server, client = hosts("db-1", "web-1")

    def register_and_allow(name, flags, port):
        registered = server.attempt(f"p2pctl services register {name} {flags}")
        assert f"Unless it is in a container, the server sees all clients as {server.address}." in registered.stderr
        server.run(f"p2pctl policy allow {name} --workload shop --user shop --nodes web-1 --listen {port}")

    return server, client, register_and_allow


def awaits(client, line, text):
    def has_text():
        done = client.attempt(line, "shop")
        return text in done.stdout + done.stderr

    wait_for(has_text, f"{line} prints {text!r}", interval=0.2)


@pytest.mark.smoke
def test_postgresql_requires_a_password_from_a_remote_client(offer, stack):
    db, web, register_and_allow = offer
    db.run("install -d -o dba data")
    db.run("initdb --no-sync --username=postgres --locale=C data", "dba")
    server = db.start("postgresql", "postgres -D data -F -h 127.0.0.1 -k ''", "dba", ready="ready to accept")
    stack.callback(db.stop, "postgresql", signal.SIGINT)
    db.run("psql -h 127.0.0.1 -U postgres -c \"alter user postgres password 'green-tea'\"")
    register_and_allow("db.orders", "--upstream tcp://127.0.0.1:5432", 15432)
    query = "psql -w -h 127.0.0.1 -p 15432 -U postgres -Atc \"select 'from ' || host(inet_client_addr())\""
    awaits(web, query, f'no pg_hba.conf entry for host "{db.address}"')

    with (db.folder / "data/pg_hba.conf").open("a") as rules:
        rules.write("host all all samehost scram-sha-256\n")
    server.child.send_signal(signal.SIGHUP)
    awaits(web, query, "no password supplied")
    assert web.run(f"env PGPASSWORD=green-tea {query}", "shop") == f"from {db.address}"


def test_redis_stays_protected_from_a_remote_client(offer):
    db, web, register_and_allow = offer
    db.start("redis", "redis-server --bind 127.0.0.1 --save ''", "dba", ready="Ready to accept")
    register_and_allow("db.cache", "--upstream tcp://localhost:6379", 16379)
    awaits(web, "redis-cli -p 16379 flushall", "protected mode")

    db.run("redis-cli config set requirepass green-tea")
    awaits(web, "redis-cli -p 16379 flushall", "NOAUTH")
    assert web.run("redis-cli -p 16379 -a green-tea flushall", "shop") == "OK"

    db.run("redis-cli -a green-tea config set requirepass ''")
    db.run("p2pctl config set source_address 127.0.0.1 --reload")
    assert web.run("redis-cli -p 16379 flushall", "shop") == "OK"


def test_nginx_keeps_its_local_pages_from_a_remote_client(offer):
    db, web, register_and_allow = offer
    (db.folder / "status").write_text("for local eyes")
    (db.folder / "nginx.conf").write_text(NGINX % "allow 127.0.0.1;")
    db.start("nginx", f"nginx -e stderr -p {db.folder} -c nginx.conf", "root")
    awaits(db, "curl -s --noproxy '*' http://127.0.0.1:8080/status", "for local eyes")
    # The health check passes, since it comes from loopback.
    register_and_allow("site", "--upstream http://127.0.0.1:8080 --protocol http --health-url /status", 18080)
    request = "curl -s --noproxy '*' http://127.0.0.1:18080/status"
    awaits(web, request, "403 Forbidden")
    assert json.loads(db.run("p2pctl services list -o json"))["items"][0]["upstream"]["healthy"]

    db.stop("nginx")
    (db.folder / "nginx.conf").write_text(NGINX % f"allow 127.0.0.1; allow {db.address};")
    db.start("nginx", f"nginx -e stderr -p {db.folder} -c nginx.conf", "root")
    awaits(web, request, "for local eyes")


@pytest.fixture
def register(new_cluster):
    """Registers a server at a node whose host has no address yet, and returns the standard error."""
    if not namespaces.is_inside():
        return None
    run("ip", "link", "set", "lo", "up")
    cluster = new_cluster("c", bind_address="0.0.0.0")
    node = cluster.start("c").await_ready()
    return lambda *arguments: cluster.attempt("services", "register", *arguments, at=node.address).stderr


def test_pooled_connections_follow_the_address_of_the_host(register, stack):
    peers = []

    def check(_request, context):
        peers.append(context.peer().split(":")[1])
        return SERVING

    port = serve_grpc(stack, {"grpc.health.v1.Health/Check": check})
    stderr = register("shop.Orders", f"--upstream=http://127.0.0.1:{port}", "--health-interval=100ms")
    assert "as 127.0.0.1, and may trust them as local" in stderr and peers[-1] == "127.0.0.1"

    run("ip", "address", "add", "10.7.0.5/32", "dev", "lo")
    wait_for(lambda: peers[-1] == "10.7.0.5", "the node leaves loopback")
    peers.clear()
    run("ip", "address", "add", "10.7.0.6/32", "dev", "lo")
    run("ip", "address", "del", "10.7.0.5/32", "dev", "lo")
    wait_for(lambda: peers[-1:] == ["10.7.0.6"], "the node takes the new address")
    assert "127.0.0.1" not in peers


def test_after_a_change_by_dhcp_the_source_returns_to_the_default_route(register, stack):
    def lease(address):
        run("ip", "address", "add", f"{address}/24", "dev", "lan")
        run("ip", "route", "add", "default", "via", "192.168.7.1")

    def await_source(address):
        wait_for(lambda: f"sees all clients as {address}." in register("db", upstream), f"the source is {address}")

    upstream = f"--upstream=tcp://127.0.0.1:{serve_http(stack)}"
    run("ip", "link", "add", "name", "lan", "type", "veth", "peer", "name", "router")
    for link in "lan", "router":
        run("ip", "link", "set", link, "up")
    lease("192.168.7.3")
    await_source("192.168.7.3")
    # As a VPN's address, which is all that the host has between two leases.
    run("ip", "address", "add", "10.9.0.3/32", "dev", "lo")
    run("ip", "address", "flush", "dev", "lan")
    await_source("10.9.0.3")
    lease("192.168.7.13")
    await_source("192.168.7.13")


def test_a_server_that_the_host_has_no_source_for_is_unhealthy(register, stack):
    run("ip", "address", "add", "10.7.0.5/32", "dev", "lo")
    port = stack.enter_context(socket.create_server(("::1", 0), family=socket.AF_INET6)).getsockname()[1]
    upstream = f"--upstream=tcp://[::1]:{port}"
    url = f"--health-url=http://127.0.0.1:{serve_http(stack)}/"
    assert "no global or unique local IPv6 address" in register("db", upstream)
    assert "no global or unique local IPv6 address" in register("checked", upstream, url)
    assert "let it listen on 127.0.0.1" in register("named", f"--upstream=tcp://localhost:{port}")
    assert "fd00::6 is not an address of this host" in register("fixed", upstream, "--source-address=fd00::6")
    assert "not serving" not in register("local", upstream, "--source-address=127.0.0.1")

    run("ip", "address", "add", "fd00::5/128", "dev", "lo", "nodad")
    wait_for(lambda: "sees all clients as fd00::5." in register("db", upstream), "the node takes the IPv6 address")
    assert "not serving" not in register("db", upstream)


@pytest.mark.parametrize("has_url", [False, True])
@pytest.mark.parametrize("verdict", ["drop", "reject"])
def test_the_port_check_names_a_firewall_that_accepts_only_loopback(register, stack, verdict, has_url):
    run("ip", "address", "add", "10.7.0.5/32", "dev", "lo")
    port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
    rule = f"type filter hook input priority 0; tcp dport {port} ip saddr != 127.0.0.0/8 {verdict};"
    run("nft", f"add table inet host {{ chain input {{ {rule} }}; }}")
    flags = [f"--health-url=http://127.0.0.1:{serve_http(stack)}/"] if has_url else []
    stderr = register("db", f"--upstream=tcp://127.0.0.1:{port}", *flags)
    assert "not serving" in stderr and "firewall" in stderr and "`source_address`" in stderr
    assert ("IPAddressAllow=localhost" in stderr) == (verdict == "drop")
