"""What /ui shows of services under traffic, in Chromium."""

import re
import shlex
import signal
import socket
import threading
import time
from contextlib import suppress
from http.client import HTTPException

import pytest

from harness import servers
from harness.process import free_ports, wait_for

from .support.server import serve_http
from .support.ui import await_texts, open_page, view_token
from .support.web_client import get

TEXTS = "return [...document.querySelectorAll(arguments[0])].map((it) => it.textContent)"
CALLS_TILE = "#lead > :nth-child(2)"
# Records each round in which the verdict is not visible, or differs from a service that is down.
WATCH_VERDICT = """window.lapses = [];
new MutationObserver(() => {
  const verdict = document.querySelector("#health");
  const shown = verdict.checkVisibility() ? verdict.innerText : "";
  const isDown = document.querySelector("#services .id .down") !== null;
  if (shown !== "degraded" && (shown !== "healthy" || isDown)) lapses.push(shown);
}).observe(document.querySelector("#seen"), {childList: true});"""


def repeat(stack, call, interval):
    """Calls at a steady rate until the test ends. A call may fail."""
    done = threading.Event()

    def run():
        due = time.monotonic()
        while not done.wait(due - time.monotonic()):
            due += interval
            with suppress(OSError, HTTPException):
                call()

    thread = threading.Thread(target=run)
    thread.start()
    stack.callback(thread.join)
    stack.callback(done.set)


def ping(connection):
    connection.sendall(b"PING\r\n")
    return connection.recv(64)


def await_round(page):
    before = page.text("#seen")
    wait_for(lambda: page.text("#seen") != before, "the next round", interval=0.2)


def await_outage(page, service):
    await_texts(page, "#services .id .down", "down")
    await_texts(page, "#lead .down", "0 of 1", "1 down")
    await_texts(page, f"{CALLS_TILE}.down", "1 caller affected")
    [edge] = page.run(TEXTS, "#graph path.down")
    assert edge.startswith(f"workload:app → {service}") and "affected" in edge
    assert page.text("#health") == "degraded"
    page.click(f"#services [data-service={service}]")
    await_texts(page, "#detail", "workload:app", "affected")


def await_failed_calls(page):
    def agree():
        tile, row = page.run(TEXTS, f"{CALLS_TILE} b, #services td b.bad")
        return tile == row != "0 %"

    await_texts(page, "#services td b.bad", "%")
    wait_for(agree, "the tile and the row show the same share", interval=0.5)


@pytest.fixture
def redis(pair, stack):
    """The process and port of the only instance of `cache`, and the port of its listener."""
    servers.install_redis()
    [port] = free_ports(1)
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    server = pair.cluster.run("redis", command).await_port(port)
    stack.callback(server.child.send_signal, signal.SIGCONT)
    pair.services("register", "cache", f"--upstream=redis://127.0.0.1:{port}", "--health-interval=500ms")
    pair.awaits("cache", "serving")
    pair.allow("cache")
    return server.child, port, pair.listen("cache")


def test_a_frozen_redis_is_down_and_the_tile_agrees_with_its_row(pair, stack, redis):
    server, _, listener = redis

    def query():
        with socket.create_connection(("127.0.0.1", listener), timeout=1) as connection:
            ping(connection)

    page = open_page(pair, stack)
    repeat(stack, query, 1)
    await_texts(page, f"{CALLS_TILE}.alive", "0 %")
    server.send_signal(signal.SIGSTOP)
    await_outage(page, "cache")
    await_failed_calls(page)


@pytest.mark.smoke
def test_a_caller_with_only_a_pooled_connection_is_affected(pair, stack, redis):
    server, _, listener = redis
    page = open_page(pair, stack)
    connection = stack.enter_context(socket.create_connection(("127.0.0.1", listener)))
    assert ping(connection) == b"+PONG\r\n"
    server.send_signal(signal.SIGSTOP)
    await_outage(page, "cache")


def test_a_hung_http_service_is_down_and_the_tile_agrees_with_its_row(pair, stack):
    hangs = threading.Event()
    port = serve_http(stack, lambda request: request.await_close() if hangs.is_set() else request.respond(200))
    listener = pair.offer("api", port, "http")
    page = open_page(pair, stack)
    repeat(stack, lambda: get(listener, "/", timeout=2), 1)
    await_texts(page, f"{CALLS_TILE}.alive", "0 %")
    hangs.set()
    await_outage(page, "api")
    await_failed_calls(page)


def test_a_viewer_reads_what_was_seen_and_may_run_the_commands(pair, stack, redis):
    server, port, _ = redis
    page = open_page(pair, stack)
    server.send_signal(signal.SIGSTOP)
    await_texts(page, "#problems .critical", "cache", f"redis://127.0.0.1:{port}")
    assert re.search(r"began at \d{4}-", page.text("#problems .critical"))
    fix = page.text("#problems .critical .fix")
    assert "Fix: start its server" not in fix

    # A command for somebody else says who runs it.
    own_steps = [step for step in fix.split("; ") if "as root" not in step and "admin" not in step]
    commands = [code for code in page.run(TEXTS, "#problems code") if any(code in step for step in own_steps)]
    assert commands, fix
    page.click("#services [data-service=cache]")
    commands.append(page.text("#detail pre"))
    credentials = f"--endpoint={pair.cluster.seed}", "--ca=certs/ca_cert.pem", f"--token={view_token(pair)}"
    for number, command in enumerate(commands):
        process = pair.cluster.run(f"advice-{number}", ["p2pctl", *credentials, *shlex.split(command)[1:]])
        assert process.child.wait(30) == 0, command


def test_a_steady_rate_is_shown_within_five_percent(pair, stack):
    listener = pair.offer("api", serve_http(stack), "http")
    page = open_page(pair, stack)
    repeat(stack, lambda: get(listener, "/"), 60 / 900)
    start = time.monotonic()
    shown = []
    # The rounds after the first minute fall on different parts of the statistics' slots.
    while len(shown) < 4:
        await_round(page)
        if time.monotonic() - start > 65:
            calls = re.search(r"of ([\d,]+) calls", page.text(CALLS_TILE))[1]
            shown.append(int(calls.replace(",", "")))
    assert shown == pytest.approx([900] * 4, rel=0.05)
    assert float(page.text("#services td.n")) == pytest.approx(15, rel=0.05)


def test_a_drain_and_a_repair_always_have_a_verdict(pair, stack):
    listener = pair.offer("api", serve_http(stack), "http")
    page = open_page(pair, stack)
    page.run(WATCH_VERDICT)
    pair.services("drain", "api")
    await_texts(page, "#services .id .down", "down")
    assert page.text("#health") == "degraded"

    # Failed calls stay in the tile for a minute after the repair.
    assert get(listener, "/") == 503
    pair.services("enable", "api")
    await_texts(page, "#health", "healthy")
    await_texts(page, f"{CALLS_TILE}.suspect", "failed")
    assert page.run("return lapses") == []


def test_similar_failing_services_keep_their_order_focus_and_labels(pair, stack):
    names = [f"payments-settlement-europe-{number:02}-reconciliation-worker-service" for number in range(12)]
    port = serve_http(stack, lambda request: request.respond(500))
    page = open_page(pair, stack)
    for name in names:
        pair.register(name, port, "http")
    pair.register("busy", serve_http(stack), "http")
    for name in *names, "busy":
        pair.awaits(name, "serving")
        pair.cluster.p2pctl("policy", "allow", name, "--caller=token")
    # Twelve services with four callers each have more pairs than the graph draws.
    tokens = [pair.cluster.p2pctl("token", "issue", f"--subject=app-{number}", "--scope=*") for number in range(4)]
    listener = pair.listen()

    def call(name, token):
        return get(listener, "/", host=f"{name}.localhost", **{"p2p-authorization": f"Bearer {token}"})

    for name in names:
        for token in tokens * 3:
            assert call(name, token) >= 500
    for _ in range(30):
        assert call("busy", tokens[3]) == 200
    await_texts(page, "#graph-omitted", "9 of 49 pairs")
    await_texts(page, "#lead .down", "12 down or failing")
    assert any(edge.startswith("app-3 → busy") for edge in page.run(TEXTS, "#graph path"))

    page.run("document.querySelector(arguments[0]).focus()", f"[data-service={names[5]}]")
    for name in names[-1], names[3]:
        call(name, tokens[0])
        await_round(page)
        assert page.run(TEXTS, "#services [data-service]") == [*names, "busy"]
        assert page.run("return document.activeElement.dataset.service") == names[5]

    for width in 1280, 390:
        page.look(width, 860, phone=width < 500)
        await_round(page)
        labels = page.run(TEXTS, "#graph text[text-anchor=start]")
        assert len(set(labels)) == len(labels) == 13 and any("07" in label for label in labels)
