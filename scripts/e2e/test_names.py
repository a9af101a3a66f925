"""Clients connect to services by name, and `p2p-host` keeps the host as the listeners need it."""

import json
import shlex
import signal
import socket
import sys

import pytest

from harness import servers
from harness.process import ROOT, TIMEOUT, wait_for

pytestmark = pytest.mark.namespaces

SHORT_LIVED = f"{sys.executable} {ROOT}/scripts/samples/short_lived.py"
SHOP = "--workload shop --user shop --nodes web-1"


def hosts_file(host):
    return (host.folder / "hosts").read_text()


def offer_web(server, name="shop-api", port=8080):
    server.start(name, f"{sys.executable} -um http.server --bind 127.0.0.1 {port}", "root", ready="Serving")
    server.run(f"p2pctl services register {name} --protocol http --upstream http://127.0.0.1:{port}")


@pytest.fixture
def programs():
    """As a fixture, it also runs before a test enters its namespaces, from which no registry can be reached."""
    servers.install_redis()


@pytest.mark.smoke
def test_a_name_works_at_once_returns_after_a_rewrite_and_goes_with_its_listener(programs, hosts):
    db, web = hosts("db-1", "web-1")
    before = hosts_file(web)
    db.start("redis", "redis-server --bind 127.0.0.1 --save '' --requirepass tea", "dba", ready="Ready to accept")
    web.start("redis", "redis-server --bind 0.0.0.0 --save ''", "dba", ready="Ready to accept")
    db.run("p2pctl services register db.cache --upstream tcp://127.0.0.1:6379")
    offer_web(db)
    allowed = db.attempt(f"p2pctl policy allow db.cache {SHOP} --by-name")
    assert (allowed.returncode, "connect to db.cache.p2p.internal:18001" in allowed.stderr) == (0, True)
    db.run(f"p2pctl policy allow shop-api {SHOP} --by-name")

    assert web.run("redis-cli -h db.cache.p2p.internal -p 18001 -a tea ping", "shop") == "PONG"
    assert "Directory listing" in web.run("curl -fsS http://shop-api.p2p.internal:18001/", "shop")
    assert web.attempt("curl -fsS http://shop-api.p2p.internal:18001/", "intern").returncode != 0
    assert "db.cache.p2p.internal:18001" in web.run("p2pctl listeners list")

    written = hosts_file(web)
    (web.folder / "hosts").write_text(before)
    wait_for(lambda: hosts_file(web) == written, "the names return", interval=0.2)

    db.run("p2pctl listeners remove db.cache --policy")
    wait_for(lambda: "db.cache" not in hosts_file(web), "the name goes")
    db.run("p2pctl listeners remove --listen shop-api.p2p.internal:18001 --policy")
    wait_for(lambda: hosts_file(web) == before, "the block goes")


def test_a_name_whose_port_is_taken_reaches_nothing(hosts):
    db, web = hosts("db-1", "web-1")
    offer_web(db)
    web.start("other", f"{sys.executable} -um http.server --bind 0.0.0.0 18001", "root", ready="Serving")
    assert db.attempt(f"p2pctl policy allow shop-api {SHOP} --by-name").returncode == 6
    assert "255.255.255.255 shop-api.p2p.internal" in hosts_file(web)


def test_a_second_port_keeps_a_name_unless_another_program_has_it(hosts):
    db, web = hosts("db-1", "web-1")
    offer_web(db)
    db.run(f"p2pctl policy allow shop-api {SHOP} --by-name")
    assert db.attempt(f"p2pctl policy allow shop-api {SHOP} --by-name --listen 8080").returncode == 6
    assert "255.255.255.255" not in hosts_file(web)
    web.start("other", f"{sys.executable} -um http.server --bind 0.0.0.0 18080", "root", ready="Serving")
    assert db.attempt(f"p2pctl policy allow shop-api {SHOP} --by-name --listen 18080").returncode == 6
    assert "255.255.255.255 shop-api.p2p.internal" in hosts_file(web)
    db.run("p2pctl listeners remove shop-api --listen 18080 --policy")
    wait_for(lambda: "127.128.15.203 shop-api.p2p.internal" in hosts_file(web), "the name works again")


def test_a_full_disk_leaves_a_mounted_hosts_file_as_it_was(hosts):
    (host,) = hosts("db-1")
    before = "#" * 4090 + "\n"
    host.run("sh -ec 'mkdir disk; mount -t tmpfs -o size=4k none disk; touch disk/hosts'")
    host.run(f"sh -ec 'printf \"{before}\" > disk/hosts; mount --bind disk/hosts /etc/hosts'")
    request = json.dumps({"write_names": [{"name": "db.p2p.internal", "address": "127.128.0.1"}]})
    assert "No space left" in host.run(f"sh -c {shlex.quote(f'echo {shlex.quote(request)} | p2pctl p2p-host')}")
    assert host.run("cat /etc/hosts") == before.strip()


def test_a_restart_without_coordinators_keeps_the_names_and_leave_removes_them(hosts):
    db, web = hosts("db-1", "web-1")
    before = hosts_file(web)
    db.run(f"p2pctl policy allow db.orders {SHOP} --by-name --protocol tcp --providers db-1")
    written = hosts_file(web)
    assert "db.orders.p2p.internal" in written and "p2p_host" in web.run("nft list tables")
    for host in db, web:
        host.stop("node")
    assert hosts_file(web) == written

    (web.folder / "hosts").write_text(before)
    web.start_node()
    assert hosts_file(web) == written
    web.stop("node")
    web.run("p2pctl leave --yes")
    assert hosts_file(web) == before and web.run("nft list tables") == ""


def test_no_short_lived_client_is_lost_or_mistaken_for_another(hosts):
    db, web = hosts("db-1", "web-1")
    server = db.start("server", f"{SHORT_LIVED} serve 5140", "root", ready="ready")
    db.run("p2pctl services register logs --upstream tcp://127.0.0.1:5140")
    db.run(f"p2pctl policy allow logs {SHOP} --by-name")
    db.run("p2pctl policy allow logs --workload cron --user root --nodes web-1")

    def send(user, count, text):
        web.run(f"{SHORT_LIVED} send logs.p2p.internal 18001 {count} {text}", user)

    def arrives_while_stalled(number):
        web.processes["node"].child.send_signal(signal.SIGSTOP)
        for user in "intern", "root", "shop":
            send(user, 300, f"{user}-{number}")
        web.processes["node"].child.send_signal(signal.SIGCONT)
        for user in "root", "shop":
            server.await_output(f"{user}-{number}", times=300)

    arrives_while_stalled(1)
    web.run("nft flush ruleset")
    send("intern", 1, "intern")
    wait_for(lambda: "p2p_host" in web.run("nft list tables"), "the table returns", interval=0.2)
    arrives_while_stalled(2)
    assert "intern" not in server.output()


def test_the_nodes_user_can_change_only_the_block(hosts):
    (host,) = hosts("c-1")
    host.stop("node")
    before = hosts_file(host)

    def send(request):
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(TIMEOUT)
            connection.connect(str(host.folder / "p2p-host.sock"))
            connection.sendall(request if isinstance(request, bytes) else json.dumps(request).encode())
            connection.shutdown(socket.SHUT_WR)
            return json.loads(connection.recv(1 << 16))

    def names(name, address):
        return {"write_names": [{"name": name, "address": address}]}

    for request in (
        names("bank.example", "127.128.0.1"),
        names("db.p2p.internal", "10.0.0.1"),
        names("db.p2p.internal", "127.0.0.1"),
        names("x\n10.0.0.1 bank.example db.p2p.internal", "127.128.0.1"),
        {"load_table": "flush ruleset"},
        b'{"write_names": [',
        b" " * 65_536 + b'"load_table"',
    ):
        assert "Err" in send(request)
    assert hosts_file(host) == before and host.run("nft list tables") == ""
    assert send(names("db.p2p.internal", "127.128.0.1")) == {"Ok": None}
    assert hosts_file(host).endswith(f"127.128.0.1 db.p2p.internal\n# END p2p-host\n{before}")


def test_a_grpc_service_in_a_namespace_gets_a_listener_for_that_namespace(hosts):
    api, web = hosts("api-1", "web-1")
    serve = (
        "import concurrent.futures as f, grpc; s = grpc.server(f.ThreadPoolExecutor());"
        "m = {'Get': grpc.unary_unary_rpc_method_handler(lambda *_: b'staging')};"
        "s.add_generic_rpc_handlers([grpc.method_handlers_generic_handler('shop.Stock', m)]);"
        "s.add_insecure_port('127.0.0.1:50051'); s.start(); print('ready'); s.wait_for_termination()"
    )
    api.start("server", f"{sys.executable} -uc {shlex.quote(serve)}", "root", ready="ready")
    api.run("p2pctl services register shop.Stock --upstream http://127.0.0.1:50051 --namespace staging --no-reflection")
    for flags, address in ("--by-name", "staging.grpc.p2p.internal:18001"), ("--listen 18000", "127.0.0.1:18000"):
        api.run(f"p2pctl policy allow staging.shop.Stock {SHOP} {flags}")
        call = f"import grpc; print(grpc.insecure_channel('{address}').unary_unary('/shop.Stock/Get')(b'', timeout=9))"
        assert web.run(f"{sys.executable} -c {shlex.quote(call)}", "shop") == "b'staging'"
