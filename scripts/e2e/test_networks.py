"""A node that cannot find or reach the others gives the reason, and a node follows a change of its address."""

import ctypes
import json
import socket
import struct

import pytest

from harness import namespaces
from harness.nodes import await_alive
from harness.process import run, wait_for

from .support.echo_client import connect, echoes
from .support.server import serve_tcp

HUB = f"{namespaces.SUBNET}.254"
SO_ATTACH_FILTER = 26


def doctor(cluster, node):
    return cluster.attempt("doctor", at=node.address).stdout


def test_a_worker_without_seeds_names_the_key_until_it_knows_a_member(new_cluster):
    cluster = new_cluster("c", "first", "second")
    first = cluster.start("first").await_ready()
    first.await_output("coordinator_addresses")
    assert "coordinator_addresses" in doctor(cluster, first)
    await_alive([first, cluster.start("second")])
    assert "coordinator_addresses" not in doctor(cluster, first)


def test_a_seed_whose_port_is_open_but_silent_suggests_the_mtu(new_cluster, stack):
    port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
    cluster = new_cluster("c", "w")
    worker = cluster.start("w", settings={"coordinator_addresses": [f"127.0.0.1:{port}"]}).await_ready(60)
    assert "MTU" in doctor(cluster, worker)
    worker.await_output("Likely causes are a wrong MTU")


@pytest.mark.parametrize("command", ["cluster nodes", "health", "metrics", "doctor", "rpc list"])
def test_a_command_whose_handshake_stalls_names_the_mtu(new_cluster, stack, command):
    port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
    ended = new_cluster("c").attempt(*command.split(), "--timeout=1s", at=f"127.0.0.1:{port}")
    assert ended.returncode == 8 and "MTU" in ended.stderr and "middlebox" in ended.stderr


@pytest.mark.smoke
@pytest.mark.namespaces
@pytest.mark.parametrize("has_vpn", [False, True])
def test_an_outbound_only_host_follows_a_new_lease_on_its_lan(new_cluster, stack, has_vpn):
    def lease(number):
        address = f"{namespaces.SUBNET}.{number}"
        namespaces.on("office", "ip addr flush dev eth0", f"ip addr add {address}/24 dev eth0")
        namespaces.on("office", f"ip route add default via {HUB}")
        return f"{address}:8001"

    def local_address():
        members = json.loads(hub.get("/cluster/nodes")[1])["items"]
        return echoes_once() and members[-1].get("local_address")

    def echoes_once():
        with connect("office", "127.0.0.1", 7000) as connection:
            return echoes(connection)

    namespaces.create_bridge()
    namespaces.add_host("office", f"{namespaces.SUBNET}.2")
    lease(2)
    run("sh", "-ec", "ip link add vpn up type veth peer name wg0 netns office; ip addr add 10.9.0.1/24 dev vpn")
    namespaces.on("office", "ip addr add 10.9.0.2/24 dev wg0", "ip link set wg0 up")
    seed = f"{'10.9.0.1' if has_vpn else HUB}:8001"
    cluster = new_cluster("hub", "office", bind_address="0.0.0.0")
    service = {"name": "db", "upstream": f"tcp://127.0.0.1:{serve_tcp(stack)}"}
    hub = cluster.start("hub", port=8001, settings={"advertise_addresses": [seed], "services": [service]}).await_ready()
    cluster.p2pctl("policy", "allow", "db", "--workload=app", "--user=0", "--nodes=office", "--providers=hub")
    settings = {"outbound_only": True, "advertise_addresses": [], "coordinator_addresses": [seed]}
    settings["listeners"] = [{"listen": 7000, "service": "db"}]
    cluster.start("office", port=8001, before=["ip", "netns", "exec", "office"], settings=settings)
    wait_for(lambda: hub.states().get("office") == "alive" and echoes_once(), "the service is reached", interval=0.2)

    with connect("office", "127.0.0.1", 7000) as connection:
        assert echoes(connection)
        address = lease(3)
        with pytest.raises(ConnectionResetError):
            connection.recv(1)
    wait_for(lambda: local_address() == address, "the new address is used", 60, 0.5)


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
