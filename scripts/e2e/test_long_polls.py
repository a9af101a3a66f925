"""Routes with `long_poll`: a stop does not wait for their calls, and the default timeout does not end them."""

import json
import queue
import threading
from pathlib import Path

import grpc
import pytest

from harness.process import TIMEOUT

from .support.node_pair import start_pair
from .support.server import serve_grpc, serve_http
from .support.web_client import post


@pytest.mark.smoke
@pytest.mark.parametrize("stopped", ["entry", "provider"])
def test_a_stop_ends_long_polls_without_waiting(new_cluster, stack, pool, stopped):
    pair = start_pair(new_cluster("entry", "provider", shutdown_grace="10m"))
    jobs, arrived = queue.Queue(), threading.Semaphore(0)

    def await_job(request):
        arrived.release()
        request.respond(jobs.get())

    port = pair.offer("jobs", serve_http(stack, await_job), "http")
    stack.callback(jobs.put, 204)
    pair.route({"methods": ["jobs/POST"], "long_poll": True})
    jobs.put(204)
    assert post(port) == 204 and arrived.acquire()
    stats = json.loads(pair.cluster.p2pctl("services", "stats", "jobs", "-ojson"))["items"]
    assert [row["calls"] for row in stats if row["by"] == "service"] == [1]
    assert {value for name, value in pair.entry.metrics().items() if "duration" in name and "jobs" in name} == {0}

    poll = pool.submit(post, port)
    assert arrived.acquire(timeout=TIMEOUT)
    node = getattr(pair, stopped)
    node.child.terminate()
    assert node.child.wait(TIMEOUT) == 0
    assert poll.exception() or poll.result() >= 500


def test_a_long_poll_ends_like_a_stream_instead_of_at_the_default_timeout(new_cluster, stack):
    pair = start_pair(new_cluster("entry", "provider", rpc_default_timeout="2s"))
    arrived, done = threading.Semaphore(0), threading.Event()
    stack.callback(done.set)

    def hold(message, _context):
        arrived.release()
        done.wait()
        return message

    server = serve_grpc(stack, {"jobs.Queue/Poll": hold})
    Path("q.proto").write_text('syntax = "proto3"; package jobs; message M {} service Queue {rpc Poll(M) returns (M);}')
    port = pair.offer("jobs.Queue", server, "grpc", "--proto=q.proto", "--stream-idle-timeout=5s")
    pair.route({"methods": ["*"], "long_poll": True})
    poll = stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{port}")).unary_unary("/jobs.Queue/Poll")
    assert "stream_idle_timeout" in poll.future(b"").details() and arrived.acquire()

    call = poll.future(b"")
    assert arrived.acquire(timeout=TIMEOUT)
    pair.cluster.p2pctl("policy", "disallow", "jobs.Queue", "--workload=app")
    assert call.code() == grpc.StatusCode.PERMISSION_DENIED
