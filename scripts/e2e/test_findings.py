"""The findings that nodes raise about services, listeners and members, and when those end."""

import json
import shlex
import signal
import socket
import threading
import time
from contextlib import closing, suppress

import pytest

from harness.nodes import await_alive
from harness.process import ROOT, TIMEOUT, run, wait_for
from harness.released import TARGET

from .support.echo_client import serves
from .support.findings import await_findings, findings, fix_of, stats
from .support.pages import open_events, respond_by_path
from .support.server import (
    serve_files,
    serve_http,
    serve_tcp,
)
from .support.web_client import get


def test_a_listener_that_refuses_every_host_name_is_a_finding(pair):
    port = pair.offer("api", serve_files(pair.cluster), "http")
    assert [get(port, "/", Host="shop.example") for _ in range(2)] == [403] * 2
    assert findings(pair.provider) == set()
    assert get(port, "/", Host="shop.example") == 403
    await_findings(pair.provider, ("listener_refuses", "entry"))
    assert "does not accept the name shop.example" in fix_of(pair.cluster, "listener_refuses")[0]

    # The stack refuses the request of a foreign page, and the listener only explains that.
    assert get(port, "/", Origin="https://other.example") == 403
    [listener] = json.loads(pair.cluster.p2pctl("listeners", "list", "-ojson"))["items"]
    assert listener["refusals"] == 4
    assert get(port, "/") == 200
    assert findings(pair.provider) == set()


@pytest.mark.smoke
def test_a_denied_workload_is_a_finding_until_its_advice_is_followed(pair, database):
    pair.cluster.p2pctl("policy", "allow", "other", "--workload=cron", "--nodes=entry", "--providers=provider")
    port = pair.listen("db", "--workload=cron")
    assert serves(database) and not any(serves(port) for _ in range(3))
    await_findings(pair.entry, ("workload_denied", "db"), ("listener_refuses", "entry"))
    description, fix = fix_of(pair.cluster, "workload_denied")
    assert "workload:cron" in description
    pair.cluster.p2pctl(*shlex.split(fix.split("`")[1])[1:])
    assert serves(port)
    await_findings(pair.entry)


def test_a_hung_http_server_is_a_finding_until_it_responds(pair, stack):
    done = threading.Event()

    def hang_at_poll(request):
        if request.path == "/poll":
            done.wait()
        request.respond(204)

    server = serve_http(stack, hang_at_poll)
    stack.callback(done.set)
    ports = [pair.offer("checked", server, "http", "--health-url=/")]
    ports += [pair.offer(name, server, "http") for name in ("plain", "polled")]
    pair.route({"methods": ["polled/GET"], "long_poll": True})

    def give_up():
        for port in ports:
            with suppress(TimeoutError):
                get(port, "/poll", timeout=0.5)
        return findings(pair.entry)

    hung = {("service_hung", "checked"), ("service_hung", "plain")}
    wait_for(lambda: give_up() >= hung, "both hangs are findings", 2 * TIMEOUT)
    assert [give_up() for _ in range(3)] == [hung] * 3
    rows = stats(pair)["rows"]
    assert all(row["failed"] and row["problem"] for row in rows if row["service"] == "plain")
    assert not any(row["failed"] or row["problem"] for row in rows if row["service"] == "polled")
    assert {row["service"] for row in rows if row["problem"] == "down"} == {"checked", "plain"}
    assert [get(port, "/") for port in ports[:2]] == [204, 204]
    assert findings(pair.entry) == set()


def test_a_listener_that_drops_data_is_a_finding(pair, stack):
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    port = pair.offer("logs", server.getsockname()[1])

    def write_and_close():
        pair.entry.child.send_signal(signal.SIGSTOP)
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(b"a line\n")
        # Recent kernels still know the user of a closed socket for some milliseconds.
        time.sleep(0.2)
        pair.entry.child.send_signal(signal.SIGCONT)
        return ("listener_drops_data", "entry") in findings(pair.provider)

    wait_for(write_and_close, "the drop is reported", interval=1)


def test_a_stream_that_stays_open_ends_a_failure(pair, stack):
    port = pair.offer("api", serve_http(stack, respond_by_path), "http")
    assert [get(port, "/broken") for _ in range(3)] == [500] * 3
    await_findings(pair.provider, ("service_failing", "api"))
    with closing(open_events(port)):
        wait_for(lambda: not findings(pair.provider), "it is over before the failures are forgotten", 40, interval=1)


def test_a_node_that_reaches_nobody_blames_no_service(new_cluster, stack):
    cluster = new_cluster("c", "w1", "w2")
    service = {"name": "db", "upstream": f"tcp://127.0.0.1:{serve_tcp(stack)}"}
    nodes = [cluster.start("c"), cluster.start("w1", settings={"services": [service]}), cluster.start("w2")]
    await_alive(nodes)
    nodes[1].stop(signal.SIGKILL)
    await_findings(nodes[0], ("no_provider", "db"), ("node_down", "w1"))
    nodes[2].stop(signal.SIGKILL)
    await_findings(nodes[0], ("cut_off", "c"), ("node_down", "w1"), ("node_down", "w2"))


@pytest.mark.heavy
def test_a_round_that_is_spread_out_finds_a_failure_at_the_last_member(script, binaries, tmp_path):
    run("cargo", "build", "--locked", "--workspace", "--bin=p2p-crowd", "--bin=p2p-echo", cwd=ROOT)
    for program in binaries / "p2p-node", binaries / "p2pctl", TARGET / "debug/p2p-crowd", TARGET / "debug/p2p-echo":
        (tmp_path / program.name).symlink_to(program)
    script("bench/scale.py", "--only=findings", "--members=400", "--binaries", tmp_path)
