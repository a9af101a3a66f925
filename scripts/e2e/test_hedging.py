"""A slow call without side effects is also sent to other instances, within limits."""

import threading
import time
from contextlib import suppress
from pathlib import Path

import grpc
import pytest

from harness.process import TIMEOUT, free_ports, wait_for

from .support.server import serve_grpc

SCHEMA = """syntax = "proto3"; package shop; message M {}
service Reports { rpc Get(M) returns (M) { option idempotency_level = NO_SIDE_EFFECTS; } }"""


def start_reports(new_cluster, stack, get, instances):
    """Starts two providers, each with `instances` that have one worker. Returns a third node, and its method."""

    def instance(number):
        methods = {
            "grpc.health.v1.Health/Check": lambda *_: b"\x08\x01",
            "shop.Reports/Get": lambda request, context: request and get(context),
        }
        upstream = f"http://127.0.0.1:{serve_grpc(stack, methods, workers=1)}"
        return {"name": "shop.Reports", "instance": f"i{number}", "upstream": upstream, "proto": ["reports.proto"]}

    def has_reached_all():
        with suppress(grpc.RpcError):
            headers = dict(method.with_call(b"")[1].initial_metadata())
            reached.add((headers["p2p-served-by"], headers["p2p-instance"]))
        return len(reached) == 2 * instances

    cluster = new_cluster("entry", "a", "b")
    Path("reports.proto").write_text(SCHEMA)
    port = free_ports(1)[0]
    entry = cluster.start("entry", settings={"listeners": [{"listen": port, "workload": "app"}]}).await_ready()
    cluster.p2pctl("policy", "allow", "shop.Reports", "--workload=app", "--nodes=entry", "--providers=a,b")
    for name in "a", "b":
        cluster.start(name, settings={"services": [instance(number) for number in range(instances)]})
    method = stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{port}")).unary_unary("/shop.Reports/Get")
    reached = set()
    wait_for(has_reached_all, "calls reach all instances")
    return entry, method


def test_a_slow_call_runs_on_five_instances_at_most(new_cluster, stack):
    def get(context):
        runs.append(context)
        time.sleep(context.time_remaining())
        return b""

    runs = []
    _, method = start_reports(new_cluster, stack, get, instances=3)
    with suppress(grpc.RpcError):
        method(b"slow", timeout=12)
    assert 3 <= len(runs) <= 5


@pytest.mark.smoke
def test_a_response_ends_the_delay_after_a_pushback(new_cluster, stack):
    def get(context):
        runs.append(context)
        if len(runs) > 1:
            pushed_back.set()
            context.set_trailing_metadata([("grpc-retry-pushback-ms", "2000")])
            context.abort(grpc.StatusCode.UNAVAILABLE, "later")
        assert pushed_back.wait(TIMEOUT)
        # Lets the pushback arrive first.
        time.sleep(0.3)
        return b"report"

    runs = []
    pushed_back = threading.Event()
    entry, method = start_reports(new_cluster, stack, get, instances=1)
    assert method(b"slow") == b"report"
    assert entry.metrics()['p2p_retries_total{reason="pushback"}'] == 0
