"""Containers are workloads by their bridge. Plain bridges stand for Docker's; check_containers.sh runs the real one."""

import json
import socket
from contextlib import suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from harness import namespaces
from harness.process import Trouble, run, wait_for

from .support.echo_client import connect, echoes
from .support.mesh import Mesh
from .support.server import serve_grpc, serve_http, serve_tcp

TCP, HTTP, GRPC = 15432, 18080, 18000
# As host-gateway is: on no project's own bridge.
HOST, HOST6 = "172.17.0.1", "fd00:17::1"
SERVICES = ["db", "api", "shop.Who"]
LISTENERS = [
    {"listen": f"[::]:{TCP}", "service": "db"},
    {"listen": f"[::]:{HTTP}", "service": "api", "protocol": "http", "hosts": ["shop.lan"]},
    {"listen": f"[::]:{GRPC}"},
]
NOBODY = [None, None, None]


def network(bridge, number, kind="bridge"):
    """Adds the interface `bridge`, and behind it a machine of the same name."""
    run("ip", "netns", "add", bridge)
    port = f"v{number}" if kind == "bridge" else bridge
    run("ip", *f"link add {port} up type veth peer name eth0 netns {bridge}".split())
    if kind == "bridge":
        run("sh", "-ec", f"ip link add {bridge} up type bridge; ip link set {port} master {bridge}")
    for prefix, last in ([], 1), (["ip", "netns", "exec", bridge], 2):
        device = "eth0" if prefix else bridge
        addresses = f"172.{number}.0.{last}/24", f"fd00:{number}::{last}/64 nodad", f"fe80::{last}/64 nodad"
        run(*prefix, "sh", "-ec", "; ".join(f"ip address add {address} dev {device}" for address in addresses))
    namespaces.on(bridge, "ip link set eth0 up", f"ip route add default via 172.{number}.0.1")
    namespaces.on(bridge, f"ip route add default via fd00:{number}::1")


def remove_network(bridge, number):
    run("sh", "-ec", f"ip link delete {bridge}; ip link delete v{number}; ip netns delete {bridge}")


def request(connection, path="/", verb="GET", **headers):
    """The status and the workload that the server has seen, or None if the connection ends without a response."""
    client = HTTPConnection("host.docker.internal")
    client.sock = connection
    with suppress(OSError, HTTPException):
        client.request(
            verb, path, b"" if verb == "POST" else None, {k.replace("_", "-"): v for k, v in headers.items()}
        )
        response = client.getresponse()
        return response.status, response.read().decode().rpartition("/workload/")[2]
    return None


def send(machine, address, port, *arguments, **headers):
    with suppress(ConnectionResetError), connect(machine, address, port) as connection:
        return request(connection, *arguments, **headers)
    return None


def call(machine, address, **headers):
    """Calls the gRPC service by Connect, on a socket of this thread."""
    return send(machine, address, GRPC, "/shop.Who/Ask", "POST", content_type="application/proto", **headers)


def reach(machine, address=HOST, **headers):
    """What `machine` gets at each kind of listener."""
    try:
        with connect(machine, address, TCP) as connection:
            tcp = echoes(connection) or None
    except ConnectionResetError:
        tcp = None
    return [tcp, send(machine, address, HTTP, **headers), call(machine, address, **headers)]


def as_workload(name):
    return [True, (200, name), (200, name)]


def name_the_caller(request):
    request.respond(200, request.headers.get("p2p-principal", "").encode())


def name_the_grpc_caller(_message, context):
    return dict(context.invocation_metadata())["p2p-principal"].encode()


class ContainerHost(Mesh):
    """The host `web` with its listeners, and the coordinator `c` with a server of each protocol."""

    def __init__(self, new_cluster, stack, listeners=LISTENERS):
        namespaces.create_bridge()
        network("docker0", 17)
        super().__init__(new_cluster("c", "web", "old"))
        db = serve_tcp(stack)
        api = serve_http(stack, name_the_caller, keeps_alive=True)
        who = serve_grpc(stack, {"shop.Who/Ask": name_the_grpc_caller})
        services = [
            {"name": "db", "upstream": f"tcp://127.0.0.1:{db}"},
            {"name": "api", "upstream": f"http://127.0.0.1:{api}", "protocol": "http"},
            {"name": "shop.Who", "upstream": f"http://127.0.0.1:{who}"},
        ]
        self.start("c", {"services": services})
        self.web = self.start_managed(stack, "web", {"listeners": listeners, "register_remote_upstreams": True})
        for service in SERVICES:
            self.await_state("web", service)

    def at_web(self, line):
        return self.cluster.attempt(*line.split(), at=self.web.address)

    def admit(self, workload, *flags, nodes="web"):
        for service in SERVICES:
            self.cluster.p2pctl("policy", "allow", service, f"--workload={workload}", f"--nodes={nodes}", *flags)

    def last_refusal(self):
        return json.loads(self.at_web("listeners list -o json").stdout)["items"][0]["last_refusal"]["reason"]


@pytest.fixture
def site(new_cluster, stack):
    return lambda *arguments: ContainerHost(new_cluster, stack, *arguments)


@pytest.mark.smoke
@pytest.mark.namespaces
def test_each_project_is_its_own_workload_whatever_its_subnet(site):
    site = site()
    site.admit("shop", "--interface=br-shop*")
    site.admit("wiki", "--interface=br-wiki", "--user=0")
    for names in ["br-shop", "br-wiki", "br-shop-db"], ["br-wiki", "br-shop-db", "br-shop"]:
        for number, name in enumerate(names, 18):
            network(name, number)
        for address in HOST, HOST6:
            assert [reach(name, address) for name in names] == [as_workload(name.split("-")[1]) for name in names]
        for number, name in enumerate(names, 18):
            remove_network(name, number)
    assert reach(None, "127.0.0.1") == reach(None, HOST) == as_workload("wiki")
    who = site.cluster.p2pctl("policy", "who", "db")
    assert "interface br-shop* on web" in who and "user 0 on web: listeners, socket; interface br-wiki on web" in who


@pytest.mark.namespaces
def test_a_rule_against_ipv6_locks_out_no_ipv4_container(site):
    site = site()
    site.admit("shop", "--interface=br-shop")
    network("br-shop", 18)
    for kind in "prohibit", "blackhole":
        run("ip", "-6", "rule", "add", kind)
        assert reach("br-shop") == as_workload("shop")


@pytest.mark.namespaces
def test_an_unknown_source_is_reset_even_with_a_token_and_an_open_rule(site):
    site = site([*LISTENERS, {"listen": "172.18.0.1:15433", "service": "db"}])
    site.admit("all", "--interface=br-*")
    site.admit("elsewhere", "--interface=docker0", nodes="c")
    for service in SERVICES:
        site.cluster.p2pctl("policy", "allow", service, "--caller=anonymous", "--caller=token")
    token = site.cluster.p2pctl("token", "issue", "--subject=ann", "--scope=*")

    def assert_reset(machine, address, reason):
        assert reach(machine, address) == reach(machine, address, authorization=f"Bearer {token}") == NOBODY
        assert send(machine, address, GRPC, "/livez") is None
        assert reason in site.last_refusal()

    assert_reset("docker0", HOST, "give the project a network with a named bridge")
    network("br-veth", 21, kind="veth")
    assert_reset("br-veth", HOST, "neither on this host nor on one of its bridges")
    network("br-shop", 18)
    assert reach("br-shop") == as_workload("all")
    assert_reset("br-shop", "fe80::1%eth0", "link-local")

    # A machine that a container routes for.
    namespaces.on(
        "br-shop", "ip address add 192.168.7.7/32 dev eth0", f"ip route add {HOST} via 172.18.0.1 src 192.168.7.7"
    )
    run("ip", "route", "add", "192.168.7.0/24", "via", "172.18.0.2")
    assert_reset("br-shop", HOST, "neither on this host nor on one of its bridges")
    namespaces.on("br-shop", f"ip route delete {HOST}")

    network("br-lan", 19)
    assert echoes(connect("br-shop", "172.18.0.1", 15433))
    with suppress(ConnectionResetError):
        assert not echoes(connect("br-lan", "172.18.0.1", 15433))
    run("ip", "route", "add", "default", "via", "172.21.0.2")
    run("ip", "route", "add", "default", "via", "fd00:21::2")
    for route in "via 172.19.0.2", "via fd00:19::2", "nexthop via 172.21.0.2 nexthop via 172.19.0.2":
        assert reach("br-lan") == as_workload("all")
        run("ip", "route", "add", "default", "metric", "2000", *route.split())
        assert_reset("br-lan", HOST, "has a default route")
        run("ip", "route", "delete", "default", "metric", "2000", *route.split())
    assert reach("br-shop") == as_workload("all")


@pytest.mark.namespaces
def test_the_advice_for_a_refused_bridge_admits_it(site):
    site = site()
    network("br-0123456789ab", 18)
    assert reach("br-0123456789ab") == NOBODY
    assert "com.docker.network.bridge.name" in site.last_refusal() and "policy allow" not in site.last_refusal()
    network("br-shop", 19)
    assert reach("br-shop") == NOBODY
    wait_for(lambda: "--interface br-shop" in Path(site.web.log).read_text(), "the advice in the log")
    site.cluster.p2pctl(*site.last_refusal().split("`")[1].split()[1:])
    assert [result if result is True else result[0] for result in reach("br-shop")] == [True, 403, 403]


@pytest.mark.namespaces
def test_a_web_page_gets_no_rights_of_a_container_or_a_user(site):
    site = site()
    site.admit("shop", "--interface=br-shop", "--user=0")
    network("br-shop", 18)
    for machine in "br-shop", None:
        for headers in {"origin": "https://evil.example"}, {"sec_fetch_site": "cross-site"}, {"host": "evil.example"}:
            assert [result[0] for result in reach(machine, **headers)[1:]] == [403, 401], (machine, headers)
    assert reach("br-shop", host=HOST) == as_workload("shop")
    for host in HOST, "0.0.0.0", "[fd00:17::1]", "web":
        assert [result[0] for result in reach(None, host=host)[1:]] == [403, 401], host
    for host in "localhost", "127.0.0.1", "[::1]", "host.containers.internal":
        assert reach(None, host=host) == as_workload("shop"), host
    assert send(None, HOST, HTTP, host="shop.lan") == (200, "shop")


@pytest.mark.namespaces
def test_connections_of_a_bridge_last_exactly_as_long_as_its_rights(site):
    site = site()
    site.admit("shop", "--interface=br-shop")
    network("br-shop", 18)
    session = connect("br-shop", HOST, TCP)
    assert echoes(session)
    site.at_web("config reload").check_returncode()
    site.restart("web")
    assert echoes(session)

    kept_alive = connect("br-shop", HOST, GRPC)
    assert request(kept_alive, "/livez")[0] == 200
    site.cluster.p2pctl("policy", "allow", "db", "--workload=shop", "--interface=br-other", "--replace")
    for connection in session, kept_alive:
        with suppress(ConnectionResetError):
            assert connection.recv(1) == b""
    site.cluster.p2pctl("policy", "rollback")
    session = connect("br-shop", HOST, TCP)
    assert echoes(session)

    # The workload loses its bridge while the node is away.
    with site.away("web"):
        with suppress(Trouble):
            site.cluster.p2pctl("policy", "rollback")
        assert "br-other" in site.cluster.p2pctl("policy", "get")
    site.web.await_ready()
    assert not echoes(session)


@pytest.mark.namespaces
def test_widening_a_listener_keeps_its_connections_until_it_is_removed(site):
    site = site([{"listen": TCP, "service": "db"}])
    site.admit("shop", "--interface=br-shop", "--user=0")
    network("br-shop", 18)
    session = connect(None, "127.0.0.1", TCP)
    assert echoes(session)
    for listen, expected in (f"0.0.0.0:{TCP}", "changed"), (TCP, "unchanged"):
        output = site.at_web(f"listeners add db --listen {listen} --file web.yaml")
        assert output.stdout.startswith(f"{expected}: 0.0.0.0:{TCP} leads to db"), output
    assert echoes(session) and echoes(connect("br-shop", HOST, TCP)) and echoes(connect(None, "127.0.0.1", TCP))
    with pytest.raises(OSError, match="in use"):
        socket.create_server(("127.0.0.1", TCP))
    site.restart("web")
    assert echoes(session)
    refused = site.at_web(f"listeners remove --listen {TCP} --file web.yaml")
    assert refused.returncode == 1 and f"--listen 0.0.0.0:{TCP}" in refused.stderr and echoes(session)
    site.at_web(f"listeners remove --listen 0.0.0.0:{TCP} --file web.yaml").check_returncode()
    assert not echoes(session)


@pytest.mark.namespaces
def test_a_node_does_not_dial_its_wildcard_listener_at_any_address(site):
    site = site()
    output = site.at_web(f"services register loop --upstream tcp://{HOST}:{TCP}")
    assert "this node's own listener" in output.stderr


@pytest.mark.namespaces
def test_a_listener_with_a_workload_is_reported_where_its_address_misleads(site):
    def add(address, *flags):
        line = f"listeners add db --listen {address}:{TCP} --workload shop --file web.yaml"
        return site.at_web(" ".join([line, *flags])).stderr

    def is_reported():
        reported = ["172.18.0.1" in site.at_web("doctor").stdout, "no address" in site.at_web("listeners list").stdout]
        assert reported[0] == reported[1]
        return reported[0]

    site = site([])
    network("br-shop", 18)
    network("eth1", 19, kind="veth")
    run("ip", "route", "add", "default", "via", "172.19.0.2")
    output = add("172.18.0.1")
    assert "follow the address" in output and "default route" not in output
    assert "would also:\n  - give other machines the rights of shop" in add("172.19.0.1")
    assert "default route" in add("172.19.0.1", "--yes") and "would also" not in add("172.19.0.1")
    assert "never a wildcard" in add("0.0.0.0")
    assert not is_reported()
    remove_network("br-shop", 18)
    assert is_reported()
    assert site.at_web("health").returncode == 0
