"""Clients connect to services by name, and `p2p-host` keeps the host as the listeners need it."""

import json
import re
import shlex
import signal
import socket
import sys
from pathlib import Path

import pytest

from harness import servers
from harness.host import INSTALLED
from harness.process import ROOT, TIMEOUT, wait_for

pytestmark = pytest.mark.namespaces

SHORT_LIVED = f"{sys.executable} {ROOT}/scripts/samples/short_lived.py"
SHOP = "--workload shop --user shop --nodes web-1"


def hosts_file(host):
    return (host.folder / "hosts").read_text()


def network_of(host):
    return [host.run(line) for line in ("ip -brief link", "ip -4 route show table all", "nft list ruleset")]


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
    assert (allowed.returncode, "connect to db.cache.p2p.internal on any port" in allowed.stderr) == (0, True)
    db.run(f"p2pctl policy allow shop-api {SHOP} --by-name")

    for port in 1, 6379, 18001, 65535:
        assert web.run(f"redis-cli -h db.cache.p2p.internal -p {port} -a tea incr {port}", "shop") == "1"
    assert (db.run("redis-cli -a tea dbsize"), web.run("redis-cli dbsize")) == ("4", "0")
    for family in "--ipv4", "--ipv6":
        assert "Directory listing" in web.run(f"curl -fsS {family} http://shop-api.p2p.internal/", "shop")
    assert web.attempt("curl -fsS http://shop-api.p2p.internal/", "intern").returncode != 0
    assert "db.cache.p2p.internal" in web.run("p2pctl listeners list")

    written = hosts_file(web)
    (web.folder / "hosts").write_text(before)
    wait_for(lambda: hosts_file(web) == written, "the names return", interval=0.2)

    db.run("p2pctl listeners remove db.cache --policy")
    wait_for(lambda: "db.cache" not in hosts_file(web), "the name goes")
    db.run("p2pctl listeners remove --listen shop-api.p2p.internal --policy")
    wait_for(lambda: hosts_file(web) == before, "the block goes")
    wait_for(lambda: "p2pnames0" not in web.run("ip link"), "the interface goes")


def test_a_name_works_although_another_program_has_its_loopback_port(hosts):
    db, web = hosts("db-1", "web-1")
    offer_web(db)
    web.start("other", f"{SHORT_LIVED} serve 18001 0.0.0.0", "intern", ready="ready")
    db.run(f"p2pctl policy allow shop-api {SHOP} --by-name")
    assert "Directory listing" in web.run("curl -fsS http://shop-api.p2p.internal:18001/", "shop")


def test_a_name_reaches_nothing_until_its_virtual_ip_has_worked(hosts):
    db, web = hosts("db-1", "web-1")
    offer_web(db)
    web.run("nft 'table ip firewall { chain out { type filter hook output priority 0; oifname p2pnames0 drop; }; }'")
    allowed = db.attempt(f"p2pctl policy allow shop-api {SHOP} --by-name")
    assert (allowed.returncode, "the host's firewall must allow" in allowed.stderr) == (6, True), allowed.stderr
    assert "255.255.255.255 shop-api.p2p.internal" in hosts_file(web)
    assert "the host's firewall must allow" in web.attempt("p2pctl doctor").stdout
    web.run("nft delete table ip firewall")
    wait_for(lambda: "247.128.15.203 shop-api.p2p.internal" in hosts_file(web), "the name works")


@pytest.mark.parametrize(
    "damage", ["ip link set p2pnames0 down", "ip address flush dev p2pnames0", "ip link delete p2pnames0"]
)
def test_the_node_repairs_the_interface_of_names(hosts, damage):
    db, web = hosts("db-1", "web-1")
    offer_web(db)
    db.run(f"p2pctl policy allow shop-api {SHOP} --by-name")
    web.run(damage)
    wait_for(lambda: web.attempt("curl -fsSm2 http://shop-api.p2p.internal/", "shop").returncode == 0, "the repair")


def test_the_name_of_a_tcp_service_refuses_clients_while_the_service_is_down(hosts):
    db, web = hosts("db-1", "web-1")
    db.start("server", f"{SHORT_LIVED} serve 5140", "root", ready="ready")
    db.run("p2pctl services register logs --upstream tcp://127.0.0.1:5140")
    db.run(f"p2pctl policy allow logs {SHOP} --by-name")

    def is_refused():
        return (
            "ConnectionRefusedError" in web.attempt(f"{SHORT_LIVED} send logs.p2p.internal 514 1 line", "shop").stderr
        )

    assert not is_refused()
    db.stop("server")
    wait_for(is_refused, "the name refuses")
    web.restart_node()
    wait_for(is_refused, "the name refuses after a restart")
    server = db.start("server", f"{SHORT_LIVED} serve 5140", "root", ready="ready")
    wait_for(lambda: not is_refused(), "the name accepts")
    server.await_output("line")


def test_no_connection_to_a_name_fails_in_an_upgrade_a_restart_and_a_rollback(hosts, released_binaries):
    db, web = hosts("db-1", "web-1")
    programs = [f"{INSTALLED}/{name}" for name in ("p2p-node", "p2pctl")]

    def install_the_latest_release():
        for program in programs:
            web.run(f"mount --bind {released_binaries}/{Path(program).name} {program}")

    install_the_latest_release()
    web.restart_node()
    server = db.start("server", f"{SHORT_LIVED} serve 5140", "root", ready="ready")
    db.run("p2pctl services register logs --upstream tcp://127.0.0.1:5140")
    db.run(f"p2pctl policy allow logs {SHOP} --by-name")
    on_loopback = hosts_file(web)
    assert re.search(r"^127\.\S+ logs.p2p.internal$", on_loopback, re.MULTILINE)

    client = web.start("client", f"{SHORT_LIVED} keep-sending logs.p2p.internal 18001 line", "shop", ready="ready")
    web.run(f"umount --lazy {shlex.join(programs)}")
    web.restart_node()
    wait_for(lambda: re.search(r"^247\.\S+ logs.p2p.internal$", hosts_file(web), re.MULTILINE), "the virtual IP")
    web.restart_node()
    client.child.send_signal(signal.SIGTERM)
    client.child.wait(TIMEOUT)
    sent = re.search(r"^sent (\d+)$", client.output(), re.MULTILINE)
    assert sent, client.output()
    server.await_output("line", times=int(sent[1]))

    install_the_latest_release()
    web.restart_node()
    wait_for(lambda: hosts_file(web) == on_loopback, "the old names return")
    web.run(f"{SHORT_LIVED} send logs.p2p.internal 18001 1 rolled-back", "shop")
    server.await_output("rolled-back")


def test_a_name_on_loopback_whose_port_is_taken_reaches_nothing(hosts):
    db, web = hosts("db-1", "web-1", names_on_loopback=True)
    offer_web(db)
    web.start("other", f"{sys.executable} -um http.server --bind 0.0.0.0 18001", "root", ready="Serving")
    assert db.attempt(f"p2pctl policy allow shop-api {SHOP} --by-name").returncode == 6
    assert "255.255.255.255 shop-api.p2p.internal" in hosts_file(web)


def test_a_second_port_keeps_a_name_on_loopback_unless_another_program_has_it(hosts):
    db, web = hosts("db-1", "web-1", names_on_loopback=True)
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
    before, network = hosts_file(web), network_of(web)
    db.run(f"p2pctl policy allow db.orders {SHOP} --by-name --protocol tcp --providers db-1")
    written = hosts_file(web)
    assert "db.orders.p2p.internal" in written and "p2p_host" in web.run("nft list tables")
    for host in db, web:
        host.stop("node")
    assert hosts_file(web) == written
    wait_for(lambda: "p2pnames0" not in web.run("ip link"), "the interface goes")
    assert "No route to host" in web.attempt(f"{SHORT_LIVED} send db.orders.p2p.internal 5432 1 x", "shop").stderr

    (web.folder / "hosts").write_text(before)
    web.start_node()
    assert hosts_file(web) == written
    web.stop("node")
    web.run("p2pctl leave --yes")
    assert (hosts_file(web), network_of(web)) == (before, network)


def test_no_short_lived_client_is_lost_or_mistaken_for_another(hosts):
    db, web = hosts("db-1", "web-1")
    server = db.start("server", f"{SHORT_LIVED} serve 5140", "root", ready="ready")
    db.run("p2pctl services register logs --upstream tcp://127.0.0.1:5140")
    db.run(f"p2pctl policy allow logs {SHOP} --by-name")
    db.run("p2pctl policy allow logs --workload cron --user root --nodes web-1")

    def send(user, count, text):
        web.run(f"{SHORT_LIVED} send logs.p2p.internal 514 {count} {text}", user)

    def arrives_while_stalled(number):
        web.processes["node"].child.send_signal(signal.SIGSTOP)
        for user in "intern", "root", "shop":
            send(user, 300, f"{user}-{number}")
        web.processes["node"].child.send_signal(signal.SIGCONT)
        for user in "root", "shop":
            server.await_output(f"{user}-{number}", times=300)

    arrives_while_stalled(1)
    web.run("nft flush ruleset")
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
        {"open_virtual_ips": {"wanted": ["10.0.0.1"], "open": []}},
        b'{"write_names": [',
        b" " * 65_536 + b'"load_table"',
    ):
        assert "Err" in send(request)
    assert hosts_file(host) == before and host.run("nft list tables") == ""
    assert send(names("db.p2p.internal", "127.128.0.1")) == {"Ok": None}
    lines = "127.128.0.1 db.p2p.internal\n::ffff:127.128.0.1 db.p2p.internal\n"
    assert hosts_file(host).endswith(f"{lines}# END p2p-host\n{before}")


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
    for flags, address in ("--by-name", "staging.grpc.p2p.internal"), ("--listen 18000", "127.0.0.1:18000"):
        api.run(f"p2pctl policy allow staging.shop.Stock {SHOP} {flags}")
        call = f"import grpc; print(grpc.insecure_channel('{address}').unary_unary('/shop.Stock/Get')(b'', timeout=9))"
        assert web.run(f"{sys.executable} -c {shlex.quote(call)}", "shop") == "b'staging'"
