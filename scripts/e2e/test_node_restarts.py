"""A node restarts under an application whose requests call another service through the same node."""

import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPConnection

import pytest

from harness.process import wait_for

from .support.load import load
from .support.shop import TIMEOUT, Shop, post, post_once


@pytest.mark.smoke
@pytest.mark.parametrize("is_relayed", [False, True])
def test_a_request_reaches_its_database_while_the_node_restarts(new_cluster, stack, is_relayed):
    shop = Shop(new_cluster, stack, "app", is_relayed)
    with load([partial(post_once, shop.api[name], "/checkout") for name in ("app", "app", "web", "web")]):
        shop.restart("app")


@pytest.mark.parametrize("provides_api", [False, True])
def test_a_request_from_the_databases_host_reaches_it_while_that_node_restarts(new_cluster, stack, provides_api):
    shop = Shop(new_cluster, stack, "hub")
    if provides_api:
        shop.add_to_hub(stack, "api")
    with load([partial(post_once, shop.api[name], "/checkout") for name in ("hub", "hub", "web")]):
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
    with load([partial(post_once, port) for port in (*shop.api.values(), *shop.db.values())], interval=0.2):
        shop.restart(restarted)


def test_a_stop_waits_for_a_get_that_a_route_forbids_to_repeat(new_cluster, stack):
    shop = Shop(new_cluster, stack, "web")
    shop.route({"methods": ["api/GET"], "idempotent": False})
    shop.nodes["web"].child.terminate()
    wait_for(lambda: not shop.nodes["web"].ready(), "the stop has begun")
    assert post_once(shop.api["web"], "/report", verb="GET") == (200, b"")


def test_a_client_that_idles_between_requests_loses_no_request(new_cluster, stack):
    shop = Shop(new_cluster, stack, "web")
    connections = [HTTPConnection("127.0.0.1", shop.api["web"], timeout=TIMEOUT) for _ in range(10)]
    with load([partial(post, connection) for connection in connections], interval=1.5):
        shop.restart("web")


def test_a_client_of_http_1_0_gets_only_connection_close(new_cluster, stack):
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
def test_a_stopping_node_learns_that_the_node_of_a_waiting_request_is_back(new_cluster, stack, other, is_relayed):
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
