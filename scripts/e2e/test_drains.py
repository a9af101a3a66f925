"""`services drain` and `services enable`."""

import threading
from functools import partial
from http.client import HTTPConnection

import pytest

from harness.process import Trouble, free_ports, wait_for

from .support.load import load
from .support.server import hang_up, respond_as_the_path_says, serve_http, serve_tcp
from .support.shop import TIMEOUT, Shop, post, post_once


def test_doctor_advises_to_enable_a_drained_server_that_is_down(pair):
    pair.services("register", "cache", f"--upstream=tcp://127.0.0.1:{free_ports(1)[0]}", "--lease=1d")
    pair.services("drain", "cache", "--wait=0")
    advice = "`p2pctl services enable cache --instance default` as root on provider"
    wait_for(lambda: advice in pair.cluster.attempt("doctor", "-ojson").stdout, "the advice", interval=0.5)


@pytest.mark.parametrize("is_drained", [True, False])
def test_enable_waits_for_the_server_behind_a_published_port(pair, stack, is_drained):
    has_started = threading.Event()
    accepted = []

    def published_port(connection):
        if has_started.is_set():
            accepted.append(connection)
            connection.recv(1)

    port = serve_tcp(stack, published_port)
    pair.offer("cache", port)
    if is_drained:
        pair.services("drain", "cache", "--wait=0")
    for _ in range(2):
        with pytest.raises(Trouble, match="published port"):
            pair.services("enable", "cache", "--wait=2s")
        # As a pipeline begins its second attempt.
        assert "not_serving" in pair.services("register", "cache", f"--upstream=tcp://127.0.0.1:{port}")
    has_started.set()
    pair.services("enable", "cache", "--wait=20s")
    assert accepted


@pytest.mark.smoke
def test_enable_accepts_only_a_standby_that_listens_beside_an_active_instance(pair, stack):
    port = serve_http(stack, respond_as_the_path_says)

    def deploy(upstream):
        check = f"--health-url=http://127.0.0.1:{port}/503"
        pair.services("register", "db", "--instance=replica", f"--upstream=tcp://127.0.0.1:{upstream}", check)
        pair.services("drain", "db", "--instance=replica", "--wait=0")
        enable = ["services", "enable", "db", "--instance=replica", "--wait=4s"]
        return pair.cluster.p2pctl(*enable, at=pair.provider.address)

    with pytest.raises(Trouble, match="no other instance serves"):
        deploy(port)
    pair.offer("db", port)
    assert "on standby on this node, 0 calls in flight; its health check answers HTTP 503" in deploy(port)
    with pytest.raises(Trouble, match="its port"):
        deploy(serve_tcp(stack, hang_up))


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
    with load([partial(post, connection, body=bytes(400_000)) for connection in connections], interval=0):
        for verb in ["drain", "enable"] * 10:
            shop.p2pctl("app", "services", verb, "api", "--instance=blue")
