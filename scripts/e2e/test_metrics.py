"""What the metrics count."""

import socket

import h2.connection
import pytest

from harness.process import wait_for

from .support.pages import open_events, respond_by_path
from .support.pay import PayMesh
from .support.server import serve_http, serve_tcp
from .support.web_client import get


def echo_twice(connection):
    while data := connection.recv(99):
        connection.sendall(2 * data)


def total(node, name, labels=""):
    [first, *rest] = (value for key, value in node.metrics().items() if key.startswith(name + "{") and labels in key)
    return sum(rest, first)


def await_metric(node, name, labels, value):
    wait_for(lambda: total(node, name, labels) == value, f"{name} {labels} is {value}", interval=0.2)


def test_latency_has_requests_but_no_streams(pair, stack):
    port = pair.offer("api", serve_http(stack, respond_by_path), "http")
    open_events(port).close()
    assert get(port, "/slow") == 200
    for node, at in (pair.entry, "entry"), (pair.provider, "provider"):
        labels = f'method="api/GET",at="{at}"'
        await_metric(node, "p2p_requests_total", labels, 2)
        buckets = {key: value for key, value in node.metrics().items() if "_bucket" in key and labels in key}
        bounds = {float(key.partition('le="')[2].partition('"')[0]): count for key, count in buckets.items()}
        assert 3 in bounds and [bounds[1], bounds[30], bounds[100]] == [0, 1, 1]


@pytest.mark.smoke
def test_a_call_is_a_success_if_its_caller_was_served(pair, stack):
    port = pair.offer("api", serve_http(stack, respond_by_path), "http")
    open_events(port).close()
    assert [get(port, path) for path in ("/", "/missing", "/broken")] == [200, 404, 500]
    assert get(port, "/", **{"p2p-authorization": "Bearer wrong"}) == 401
    with pytest.raises(TimeoutError):
        get(port, "/slow", timeout=0.5)
    for result in "success", "failure":
        await_metric(pair.entry, "p2p_service_requests_total", f'service="api",result="{result}"', 3)
    assert total(pair.entry, "p2p_service_responses_total", 'code="HTTP 404"') == 1
    assert total(pair.provider, "p2p_service_requests_total") == 0


def test_bytes_count_while_their_connection_is_open(pair, stack):
    port = pair.offer("db", serve_tcp(stack, echo_twice))
    with socket.create_connection(("127.0.0.1", port)) as client:
        client.sendall(b"query")
        await_metric(pair.entry, "p2p_service_tcp_bytes_total", 'service="db",direction="response"', 10)
        assert total(pair.entry, "p2p_service_tcp_bytes_total", 'service="db",direction="request"') == 5


def test_a_drained_instance_is_not_among_the_healthy(pair, stack):
    pair.offer("api", serve_http(stack, respond_by_path), "http")
    for verb, drained in ("drain", 1), ("enable", 0):
        pair.services(verb, "api")
        await_metric(pair.provider, "p2p_service_healthy_instances", 'service="api"', 1 - drained)
        assert total(pair.provider, "p2p_upstream_drained", 'service="api"') == drained


def test_a_reset_for_a_protocol_error_is_logged_and_counted(new_cluster, stack):
    shop = PayMesh(new_cluster, stack)
    client = h2.connection.H2Connection()
    client.initiate_connection()
    pseudo = {":method": "POST", ":scheme": "http", ":path": "/rpc", ":authority": "localhost"}
    client.send_headers(1, [*pseudo.items(), ("content-length", "1")])
    client.send_data(1, b"more than one byte", end_stream=True)
    stack.enter_context(socket.create_connection(("127.0.0.1", shop.port))).sendall(client.data_to_send())
    shop.nodes["entry"].await_output("violates HTTP/2")
    assert shop.nodes["entry"].metric("p2p_stream_protocol_errors_total") == 1
