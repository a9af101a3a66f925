"""Containers reach names as the workloads of their bridges. check_containers.sh runs real Docker and Podman."""

import shlex
import signal
import sys

import pytest

from harness import namespaces
from harness.process import ROOT, run, wait_for

pytestmark = pytest.mark.namespaces

SHORT_LIVED = f"{sys.executable} {ROOT}/scripts/samples/short_lived.py"
MASQUERADE = 'table ip docker { chain out { type nat hook postrouting priority 100; iifname "br-*" masquerade; }; }'
# What the table p2p_host writes into the SYN of a program that root runs on the host.
MARK_OF_ROOT = "tcp flags syn tcp ackseq set 0 tcp urgptr set 0x7032 ip ttl set 255"


class Site:
    """The host web-1, whose bridges br-shop and br-wiki each have one container. `logs` admits br-shop and root."""

    def __init__(self, hosts):
        self.db, self.web = hosts("db-1", "web-1")
        self.server = self.db.start("server", f"{SHORT_LIVED} serve 5140", "root", ready="ready")
        self.web.run("sysctl net.ipv4.ip_forward=1")
        self.add_machine("shop", "172.20.0", "br-shop")
        self.add_machine("wiki", "172.21.0", "br-wiki")
        self.db.run("p2pctl services register logs --upstream tcp://127.0.0.1:5140")
        self.db.run("p2pctl services register pages --upstream tcp://127.0.0.1:5140")
        self.db.run("p2pctl policy allow pages --workload wiki --interface br-wiki --nodes web-1 --by-name")
        self.db.run("p2pctl policy allow logs --workload cron --user root --nodes web-1")
        self.allowed = self.db.attempt(
            "p2pctl policy allow logs --workload shop --interface br-shop --nodes web-1 --by-name"
        )
        self.address = self.web.run("getent ahostsv4 logs.p2p.internal").split()[0]

    def add_machine(self, name, subnet, bridge=None):
        """Adds a machine that routes everything to web-1, on `bridge` or on a link of its own."""
        run("ip", "netns", "add", name)
        namespaces.on("web-1", f"ip link add to-{name} up type veth peer name eth0 netns {name}")
        if bridge:
            namespaces.on("web-1", f"ip link add {bridge} up type bridge", f"ip link set to-{name} master {bridge}")
        namespaces.on("web-1", f"ip address add {subnet}.1/24 dev {bridge or f'to-{name}'}")
        namespaces.on(name, f"ip address add {subnet}.2/24 dev eth0", "ip link set eth0 up")
        namespaces.on(name, f"ip route add default via {subnet}.1")

    def send(self, machine, text, count=1):
        """Connects from `machine`, and ignores a failure: the test checks what the server gets."""
        line = f"timeout 3 {SHORT_LIVED} send {self.address} 514 {count} {text} 2>&1 || true"
        run("ip", "netns", "exec", machine, "sh", "-c", line)

    def received(self):
        """What the server has got, once a later line of an allowed user has arrived."""
        # That user's client closes at once, so only the table identifies it.
        wait_for(lambda: "p2p_host" in self.web.run("nft list tables"), "the table is loaded", interval=0.2)
        barriers = self.server.output().count("barrier")
        self.web.run(f"{SHORT_LIVED} send logs.p2p.internal 514 1 barrier")
        self.server.await_output("barrier", times=barriers + 1)
        return self.server.output()


@pytest.mark.smoke
def test_each_project_reaches_only_its_own_services_also_if_it_is_masqueraded(hosts):
    site = Site(hosts)
    assert site.allowed.returncode == 0 and f"logs.p2p.internal:{site.address}" in site.allowed.stderr
    site.send("wiki", "wiki")
    site.send("shop", "routed", count=50)
    site.server.await_output("routed", times=50)

    site.web.run(f"nft {shlex.quote(MASQUERADE)}")
    site.send("wiki", "wiki")
    site.send("shop", "masqueraded", count=50)
    site.server.await_output("masqueraded", times=50)
    assert "wiki" not in site.received()


def test_a_flush_of_all_rules_loses_no_line_of_a_container(hosts):
    site = Site(hosts)
    site.web.run(f"nft {shlex.quote(MASQUERADE)}")
    node = site.web.processes["node"].child
    # A stopped node cannot load its table again before the clients have connected.
    node.send_signal(signal.SIGSTOP)
    site.web.run("nft flush ruleset")
    site.send("wiki", "wiki")
    site.send("shop", "unmarked", count=50)
    node.send_signal(signal.SIGCONT)
    site.server.await_output("unmarked", times=50)
    assert "wiki" not in site.received()


def test_a_container_cannot_forge_the_mark_of_a_user_even_without_the_table(hosts):
    site = Site(hosts)
    forge = f"table ip forge {{ chain out {{ type filter hook output priority 0; {MARK_OF_ROOT}; }}; }}"
    run("ip", "netns", "exec", "wiki", "nft", forge)
    site.send("wiki", "forged")
    site.web.run("nft flush ruleset")
    site.send("wiki", "forged")
    assert "forged" not in site.received()


def test_a_container_cannot_pose_as_another_project_through_a_shared_network(hosts):
    site = Site(hosts)
    site.web.run(f"nft {shlex.quote(MASQUERADE)}")
    namespaces.on("shop", "ip link add shared up type veth peer name shared netns wiki", "sysctl net.ipv4.ip_forward=1")
    namespaces.on("shop", "ip address add 172.22.0.2/24 dev shared")
    namespaces.on("wiki", "ip address add 172.22.0.3/24 dev shared", "ip link set shared up")
    namespaces.on("wiki", "ip route add 247.128.0.0/10 via 172.22.0.2 src 172.21.0.2")
    site.send("wiki", "posing")
    assert "posing" not in site.received()


def test_another_machine_that_routes_names_to_the_host_gets_nothing(hosts):
    site = Site(hosts)
    site.add_machine("neighbour", "192.168.7")
    site.send("neighbour", "neighbour")
    site.web.run("nft flush ruleset")
    site.send("neighbour", "neighbour")
    assert "neighbour" not in site.received()
