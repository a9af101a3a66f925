"""What the metrics, findings and logs tell somebody who is on call."""

import signal
import socket
import subprocess
import time
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from harness.nodes import await_alive
from harness.process import PATIENCE, wait_for

from .support.findings import await_findings, findings, get
from .support.server import serve_http, serve_tcp


def respond(request):
    if request.path == "/events":
        request.respond_without_end({"content-type": "text/event-stream"})
        return
    if request.path == "/slow":
        time.sleep(1.1)
    request.respond({"/missing": 404, "/broken": 500}.get(request.path, 200))


def echo_twice(connection):
    while data := connection.recv(99):
        connection.sendall(2 * data)


def total(node, name, labels=""):
    [first, *rest] = (value for key, value in node.metrics().items() if key.startswith(name + "{") and labels in key)
    return sum(rest, first)


def await_metric(node, name, labels, value):
    wait_for(lambda: total(node, name, labels) == value, f"{name} {labels} is {value}", pause=0.2)


def open_events(port):
    client = HTTPConnection("127.0.0.1", port, timeout=PATIENCE)
    client.request("GET", "/events")
    assert client.getresponse().status == 200
    return client


def test_latency_has_requests_but_no_streams(pair, stack):
    port = pair.offer("api", serve_http(stack, respond), "http")
    open_events(port).close()
    assert get(port, "/slow") == 200
    for node, at in (pair.entry, "entry"), (pair.provider, "provider"):
        labels = f'method="api/GET",at="{at}"'
        await_metric(node, "p2p_requests_total", labels, 2)
        buckets = {key: it for key, it in node.metrics().items() if "_bucket" in key and labels in key}
        bounds = {float(key.partition('le="')[2].partition('"')[0]): count for key, count in buckets.items()}
        assert 3 in bounds and [bounds[1], bounds[30], bounds[100]] == [0, 1, 1]


def test_a_call_is_a_success_if_its_caller_was_served(pair, stack):
    port = pair.offer("api", serve_http(stack, respond), "http")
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
    pair.offer("api", serve_http(stack, respond), "http")
    for verb, drained in ("drain", 1), ("enable", 0):
        pair.services(verb, "api")
        await_metric(pair.provider, "p2p_service_healthy_instances", 'service="api"', 1 - drained)
        assert total(pair.provider, "p2p_upstream_drained", 'service="api"') == drained


def test_a_stream_that_stays_open_ends_a_failure(pair, stack):
    port = pair.offer("api", serve_http(stack, respond), "http")
    assert [get(port, "/broken") for _ in range(3)] == [500] * 3
    await_findings(pair.provider, ("service_failing", "api"))
    with closing(open_events(port)):
        wait_for(lambda: not findings(pair.provider), "it is over before the failures are forgotten", 40, pause=1)


def test_a_node_that_reaches_nobody_blames_no_service(new_cluster, stack):
    cluster = new_cluster("c", "w1", "w2")
    service = {"name": "db", "upstream": f"tcp://127.0.0.1:{serve_tcp(stack)}"}
    nodes = [cluster.start("c"), cluster.start("w1", settings={"services": [service]}), cluster.start("w2")]
    await_alive(nodes)
    nodes[1].stop(signal.SIGKILL)
    await_findings(nodes[0], ("no_provider", "db"), ("node_down", "w1"))
    nodes[2].stop(signal.SIGKILL)
    await_findings(nodes[0], ("cut_off", "c"), ("node_down", "w1"), ("node_down", "w2"))


def test_a_refused_token_is_logged_once_with_its_subject(pair):
    token = pair.cluster.p2pctl("token", "issue", "--subject=billing", "--scope=p2p.v1.ClusterService/ListNodes")
    pair.cluster.p2pctl("token", "revoke", "--subject=billing")
    for refused in [token] * 3 + [token[:-8] + "A" * 8]:
        assert pair.entry.get("/cluster/nodes", refused)[0] == 401
    log = Path(pair.entry.log)
    wait_for(lambda: "the signature was not made" in log.read_text(), "the last refusal is logged")
    revoked, forged = (line for line in log.read_text().splitlines() if "authentication failed" in line)
    assert "WARN" in revoked and "billing" in revoked and "revoked" in revoked
    assert "billing" not in forged and token not in log.read_text()


def test_a_refused_certificate_is_logged(pair, new_cluster):
    other = new_cluster("c")
    identity = ["--cert", other.certificate("admin"), "--key", other.key("admin")]
    assert subprocess.call(["curl", "-sk", *identity, f"https://{pair.entry.address}/health"]) != 0
    wait_for(lambda: "authentication failed" in Path(pair.entry.log).read_text(), "the refusal is logged")
