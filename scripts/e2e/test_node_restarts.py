"""A node restarts under an application whose requests call another service through the same node."""

import os
import signal
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import pytest

from harness.process import free_ports, wait_for

from .support.load import load
from .support.mesh import OUTBOUND_ONLY, Mesh
from .support.server import serve_http

# Less than shutdown_grace, so a request that waits for a long poll fails.
TIMEOUT = 9


def post(connection, path="/", verb="POST", body=None):
    connection.request(verb, path, body)
    response = connection.getresponse()
    return response.status, response.read()


def post_once(port, path="/", timeout=TIMEOUT, verb="POST"):
    with closing(HTTPConnection("127.0.0.1", port, timeout=timeout)) as connection:
        return post(connection, path, verb)


class Shop(Mesh):
    """hub provides the TCP service db.orders, and app provides api. Each node has listeners for both."""

    def __init__(self, new_cluster, stack, restarted, is_relayed=False):
        """Only the node `restarted` runs under a service manager."""
        super().__init__(new_cluster("hub", "app", "web"))
        self.polled = threading.Event()
        self.api = dict(zip(["hub", "app", "web"], free_ports(3), strict=True))
        self.db = dict(zip(self.api, free_ports(3), strict=True))
        port = self.serve(stack, "app")
        settings = {
            "hub": {"services": [{"name": "db.orders", "upstream": f"tcp://127.0.0.1:{port}"}]},
            "app": {"services": [{"name": "api", "protocol": "http", "upstream": f"http://127.0.0.1:{port}"}]},
            "web": {"relay_enabled": False},
        }
        if is_relayed:
            settings["app"] |= OUTBOUND_ONLY
        for name, own in settings.items():
            own["listeners"] = [
                {"listen": self.api[name], "service": "api", "protocol": "http"},
                {"listen": self.db[name], "service": "db.orders"},
            ]
            if name == restarted:
                self.start_managed(stack, name, own)
            else:
                self.start(name, own)
        workloads = f'workloads: {{shop: {{nodes: ["*"], user: {os.geteuid()}}}}}'
        self.cluster.apply(f'{workloads}\naccess: [{{methods: ["*"], allow: ["workload:shop"]}}]')
        wait_for(lambda: all(post_once(it, "/checkout")[0] == 200 for it in self.api.values()), "a checkout")

    def serve(self, stack, host):
        """Starts the application, whose own calls go to the listeners of `host`. Returns its port."""

        def respond(request):
            if request.path == "/poll":
                self.polled.set()
                request.await_close()
                return
            if request.path == "/checkout":
                time.sleep(0.3)
                post_once(self.db[host])
            if request.path == "/report":
                time.sleep(6)
            if request.path == "/nested":
                time.sleep(0.3)
                assert post_once(self.api[host])[0] == 200
            request.respond(200)

        return serve_http(stack, respond, keeps_alive=True)

    def add_to_hub(self, stack, name):
        """Has the database's host provide an HTTP service, too. Returns the port of its listener at web."""
        self.register("hub", name, self.serve(stack, "hub"), "http")
        port = self.listen("web", name, "--protocol=http")
        wait_for(lambda: post_once(port)[0] == 200, f"{name} serves")
        return port

    def route_to_blue(self, name):
        self.route({"methods": [f"{name}/*"], "split": [{"labels": {"release": "blue"}, "weight": 1}]})

    def poll(self, node, verb="POST"):
        response = ThreadPoolExecutor().submit(post_once, self.api[node], "/poll", 60, verb)
        assert self.polled.wait(30)
        return response


@pytest.mark.parametrize("is_relayed", [False, True])
def test_a_request_reaches_its_database_while_the_node_restarts(new_cluster, stack, is_relayed):
    shop = Shop(new_cluster, stack, "app", is_relayed)
    with load([partial(post_once, shop.api[it], "/checkout") for it in ("app", "app", "web", "web")]):
        shop.restart("app")


@pytest.mark.parametrize("provides_api", [False, True])
def test_a_request_from_the_databases_host_reaches_it_while_that_node_restarts(new_cluster, stack, provides_api):
    shop = Shop(new_cluster, stack, "hub")
    if provides_api:
        shop.add_to_hub(stack, "api")
    with load([partial(post_once, shop.api[it], "/checkout") for it in ("hub", "hub", "web")]):
        shop.restart("hub")


@pytest.mark.parametrize("has_idle_twin", [False, True])
def test_the_only_server_beside_a_database_calls_others_while_the_node_restarts(new_cluster, stack, has_idle_twin):
    shop = Shop(new_cluster, stack, "hub")
    port = shop.add_to_hub(stack, "reports")
    if has_idle_twin:
        shop.cluster.p2pctl("config", "set", "labels", "{release: blue}", "--file=hub.yaml", "--reload")
        shop.register("app", "reports", shop.serve(stack, "app"), "http")
        shop.route_to_blue("reports")
    with load([partial(post_once, port, "/nested")] * 3):
        shop.restart("hub")


@pytest.mark.parametrize(("restarted", "is_relayed"), [("web", False), ("app", True), ("hub", True)])
def test_a_long_poll_holds_up_no_other_request(new_cluster, stack, restarted, is_relayed):
    shop = Shop(new_cluster, stack, restarted, is_relayed)
    shop.poll("web")
    with load([partial(post_once, port) for port in (*shop.api.values(), *shop.db.values())], pause=0.2):
        shop.restart(restarted)


def test_a_stop_waits_for_a_get_that_a_route_forbids_to_repeat(new_cluster, stack):
    shop = Shop(new_cluster, stack, "web")
    shop.route({"methods": ["api/GET"], "idempotent": False})
    shop.nodes["web"].child.terminate()
    wait_for(lambda: not shop.nodes["web"].ready(), "the stop has begun")
    assert post_once(shop.api["web"], "/report", verb="GET") == (200, b"")


def test_a_client_that_pauses_between_requests_loses_none(new_cluster, stack):
    shop = Shop(new_cluster, stack, "web")
    connections = [HTTPConnection("127.0.0.1", shop.api["web"], timeout=TIMEOUT) for _ in range(10)]
    with load([partial(post, it) for it in connections], pause=1.5):
        shop.restart("web")


def test_a_client_of_http_1_0_is_told_to_close_and_nothing_else(new_cluster, stack):
    shop = Shop(new_cluster, stack, "web")
    with socket.create_connection(("127.0.0.1", shop.api["web"]), TIMEOUT) as client, ThreadPoolExecutor() as pool:
        restart = pool.submit(shop.restart, "web")
        head = b""
        while b"close" not in head:
            client.sendall(b"POST / HTTP/1.0\r\nhost: localhost\r\nconnection: keep-alive\r\ncontent-length: 0\r\n\r\n")
            head = client.recv(4096)
            assert b" 200 " in head
        restart.result()
    assert b"keep-alive" not in head


@pytest.mark.parametrize(("other", "is_relayed"), [("app", False), ("hub", True)])
def test_a_stopping_node_hears_that_the_node_of_a_held_request_is_back(new_cluster, stack, other, is_relayed):
    shop = Shop(new_cluster, stack, "web", is_relayed)
    web = shop.nodes["web"]
    node = shop.nodes[other]
    node.stop()
    with ThreadPoolExecutor() as pool, open(node.log, "ab") as log:
        web.child.terminate()
        wait_for(lambda: not web.ready(), "the stop has begun")
        response = pool.submit(post_once, shop.api["web"])
        # An idle node would have stopped by then.
        with pytest.raises(subprocess.TimeoutExpired):
            web.child.wait(1.3)
        node.child = subprocess.Popen(node.child.args, stdout=log, stderr=log)
        assert response.result() == (200, b"")


@pytest.mark.parametrize("verb", ["GET", "POST"])
def test_a_drain_can_end_a_long_poll(new_cluster, stack, verb):
    shop = Shop(new_cluster, stack, "app")
    poll = shop.poll("web", verb)
    shop.cluster.p2pctl("services", "drain", "api", "--wait=3s", "--end-streams", at=shop.nodes["app"].address)
    status, problem = poll.result()
    assert status == 502
    assert b"may have been processed" in problem


def test_a_drain_beside_an_instance_of_another_subset_fails_no_upload(new_cluster, stack):
    shop = Shop(new_cluster, stack, "app")
    for host in "hub", "app":
        shop.register(host, "api", shop.serve(stack, host), "http", "--instance=blue", "--label=release=blue")
    shop.route_to_blue("api")
    wait_for(lambda: post_once(shop.api["web"])[0] == 200, "blue serves")
    connections = [HTTPConnection("127.0.0.1", shop.api["web"], timeout=TIMEOUT) for _ in range(4)]
    # Too large to be sent again.
    with load([partial(post, it, body=bytes(400_000)) for it in connections], pause=0):
        for verb in ["drain", "enable"] * 10:
            shop.p2pctl("app", "services", verb, "api", "--instance=blue")


def test_a_relay_does_not_wait_for_the_gossip_of_nodes_that_hear_late_of_its_stop(new_cluster, stack):
    mesh = Mesh(new_cluster("entry", *"abcdef"))
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    port = free_ports(1)[0]
    listener = {"listen": port, "service": "api", "protocol": "http"}
    service = {"name": "api", "protocol": "http", "upstream": f"http://127.0.0.1:{server.getsockname()[1]}"}
    relay = mesh.start("entry", {"listeners": [listener], "services": [service | {"health": "tcp"}]})
    mesh.allow("api", ["entry"], "--providers=entry")
    nodes = [mesh.cluster.start(it, settings=OUTBOUND_ONLY) for it in "abcdef"]
    wait_for(lambda: relay.metric("p2p_relay_tunnels") >= 15, "tunnels between all", pause=0.5)
    # An unanswered request keeps the relay in its first step, until half of the nodes are frozen.
    with closing(HTTPConnection("127.0.0.1", port)) as client:
        client.request("POST", "/")
        wait_for(lambda: relay.metric("p2p_upstream_calls_in_flight", '{service="api"}'), "the request", pause=0.2)
        relay.child.terminate()
        # Meanwhile it asks the nodes for their calls.
        with pytest.raises(subprocess.TimeoutExpired):
            relay.child.wait(3)
        for node in nodes[::2]:
            node.child.send_signal(signal.SIGSTOP)
    for node in nodes[1::2]:
        node.await_output('to="left"')
    for node in nodes[::2]:
        node.child.send_signal(signal.SIGCONT)
    assert relay.child.wait(30) == 0
    assert "did not finish" not in Path(relay.log).read_text()
