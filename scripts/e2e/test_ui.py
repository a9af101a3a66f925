"""What /ui shows in an outage, and when it cannot know, in Chromium."""

import signal
import socket
import subprocess
import time
from functools import partial

import pytest

from harness.browser import Browser
from harness.process import wait_for

from .support.node_pair import start_pair
from .support.server import serve_http
from .support.ui import await_texts, open_page, view_token
from .support.web_client import get

# Makes the page's requests for a path never end, or fail.
BREAK = """const [path, how] = arguments;
window.realFetch ??= fetch;
const broken = () => (how === "late" ? new Promise(() => {}) : Promise.resolve(new Response("", {status: 500})));
window.fetch = (url, options) => (url.startsWith(path) ? broken() : realFetch(url, options));"""
FILTER = """const field = document.querySelector("#service-filter");
field.value = arguments[0];
field.dispatchEvent(new Event("input"));"""
DENIALS = """const rows = [...document.querySelectorAll("#denials tbody tr")];
return rows.map((row) => [...row.cells].map((cell) => cell.textContent));"""
# The verdict changes within 15 s; a busy machine gets more.
VERDICT_TIMEOUT = 40


@pytest.mark.smoke
def test_the_page_leads_with_an_outage_and_its_fix(pair, stack, tmp_path):
    names = "db.orders", "db.staging", "db.cache", "shop-api"
    servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in names]
    ports = [pair.offer(name, server.getsockname()[1]) for name, server in zip(names, servers, strict=True)]
    token = pair.cluster.p2pctl("token", "issue", "--subject=oncall", "--view")
    browser = stack.enter_context(Browser())
    expect_texts = partial(await_texts, browser)
    browser.open(f"https://localhost:{pair.entry.port}/ui#token={token}")
    expect_texts("#lead .alive", "4 of 4", "services are healthy")
    for server in servers[:3]:
        server.close()
    for _ in range(5):
        stack.enter_context(socket.socket()).connect_ex(("127.0.0.1", ports[0]))
    expect_texts("#lead .down", "1 of 4", "3 down")
    expect_texts("#lead", "100 %", "2 of 2")
    expect_texts("#problems .critical", "no provider; the instance", "refuses connections", "Fix: start its server")
    for width, dark in (1280, False), (1280, True), (390, False):
        browser.look(width, 860, dark, phone=width < 500)
        assert browser.run("return document.documentElement.scrollWidth") <= width
        assert browser.run("const it = document.querySelector('#graph'); return it.scrollWidth <= it.clientWidth")
        browser.picture(tmp_path / f"{width}-{dark}.png")
    assert browser.complaints() == []

    # shop-api has had no call, so only its stopped host reveals its outage.
    pair.provider.stop()
    expect_texts("#lead", "0 of 4", "1 of 2", "1 stopped")
    assert browser.text("#events").count("left") == 1
    pair.entry.stop()
    expect_texts("#health", "unknown")


def test_the_page_displays_the_services_of_lost_hosts(new_cluster, stack):
    cluster = new_cluster("entry", "provider", "spare")
    pair = start_pair(cluster)
    spare = pair.mesh.start("spare")
    port = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024)).getsockname()[1]
    for node in pair.provider, spare:
        pair.mesh.register(node.name, "db.orders", port)
    token = cluster.p2pctl("token", "issue", "--subject=oncall", "--view")
    browser = stack.enter_context(Browser())
    expect_texts = partial(await_texts, browser)
    browser.open(f"https://localhost:{pair.entry.port}/ui#token={token}")
    expect_texts("#services .alive", "2 of 2")
    expect_texts("#health", "healthy")

    # A planned stop degrades nothing.
    spare.stop()
    expect_texts("#lead", "1 stopped")
    expect_texts("#services .alive", "1 of 2")
    assert browser.text("#health") == "healthy"

    spare = pair.mesh.start_again("spare")
    expect_texts("#services .alive", "2 of 2")
    spare.stop(signal.SIGKILL)
    expect_texts("#problems", "Fix: start its host")
    expect_texts("#lead .suspect", "0 of 1", "1 degraded")
    expect_texts("#services .suspect", "1 of 2")

    pair.provider.stop(signal.SIGKILL)
    expect_texts("#lead .down", "1 unreachable from here")


@pytest.fixture
def page(pair, stack):
    return open_page(pair, stack)


def await_unknown(browser):
    wait_for(lambda: browser.text("#health") == "unknown", "the verdict is unknown", VERDICT_TIMEOUT, 0.2)
    assert "s old, from" in browser.text("#alarm") and browser.run("return document.title").startswith("(?)")
    in_dialog = browser.run("return getComputedStyle(document.querySelector('#detail'), '::before').content")
    assert "s old, from" in in_dialog


def register(pair, *names):
    for name in names:
        pair.services("register", name, "--upstream=tcp://127.0.0.1:1", "--health=none")


def test_a_failed_or_late_part_makes_the_verdict_unknown(page):
    for path in "/health", "/metrics":
        page.run(BREAK, path, "failing")
        await_unknown(page)
        assert f"HTTP 500 at {path}" in page.text("#alarm")
        page.run(BREAK, "/nothing", "failing")
        await_texts(page, "#health", "healthy")
        assert page.text("#alarm") is None
    page.run(BREAK, "/health", "late")
    await_unknown(page)


def test_a_slow_round_does_not_delay_the_alarm_for_a_kill(pair, page):
    # The delay is longer than the interval between two rounds, so one round is slow.
    pair.entry.child.send_signal(signal.SIGSTOP)
    time.sleep(10)
    before = page.text("#seen")
    pair.entry.child.send_signal(signal.SIGCONT)
    wait_for(lambda: page.text("#seen") != before, "the round ends")
    pair.entry.stop(signal.SIGKILL)
    await_unknown(page)


def test_a_viewer_without_the_statistics_gets_no_verdict_and_can_sign_in(pair, stack):
    deploy = pair.cluster.p2pctl("token", "issue", "--subject=ci", "--deploy=db")
    view = pair.cluster.p2pctl("token", "issue", "--subject=oncall", "--view")
    register(pair, "db")
    browser = stack.enter_context(Browser())
    browser.open(f"https://localhost:{pair.entry.port}/ui#token={deploy}")
    await_texts(browser, "#limited", "--view")
    assert browser.text("#health") == "unknown" and "are healthy" not in browser.text("#lead")

    browser.click("#limited button")
    for token, code in (f"{view[:40]}…", "U+2026"), (f"{view}\u200b", "U+200B"):
        browser.run("document.querySelector('#token').value = arguments[0]", token)
        browser.click("#evidence button")
        await_texts(browser, "#refusal", "This token is invalid", code)
    browser.type("#token", f"{view}\n")
    await_texts(browser, "#health", "healthy")
    assert browser.text("#limited") is None


def test_denials_name_their_entry_node_and_reason(pair, page, stack):
    register(pair, "db")
    pair.cluster.p2pctl("policy", "allow", "other", "--workload=cron", "--nodes=provider", "--providers=provider")
    port = pair.reversed().listen("db", "--workload=cron")
    stack.enter_context(socket.socket()).connect_ex(("127.0.0.1", port))
    token = pair.cluster.p2pctl("token", "issue", "--subject=dana", "--scope=other")
    credentials = f"--endpoint={pair.cluster.seed}", "--ca=certs/ca_cert.pem", f"--token={token}"
    pair.cluster.run("connect", ["p2pctl", *credentials, "services", "connect", "db"])
    reasons = "at provider: workload:cron may not call db/Connect", "at entry: ", "scope does not include"
    await_texts(page, "#denials", *reasons)
    page.click("#services [data-service=db]")
    await_texts(page, "#detail", "1 denied", *reasons)


def test_each_entry_node_of_denials_has_a_row_that_the_filter_finds(new_cluster, stack):
    pair = start_pair(new_cluster("entry", "provider", "edge"))
    pair.mesh.start("edge", {"labels": {"team": "billing"}})
    page = open_page(pair, stack)
    register(pair, "db")
    pair.cluster.p2pctl("policy", "allow", "other", "--workload=cron", "--nodes=entry,edge", "--providers=provider")
    for node, calls in ("entry", 1), ("edge", 2):
        pair.mesh.await_state(node, "db")
        port = pair.mesh.listen(node, "db", "--workload=cron")
        for _ in range(calls):
            stack.enter_context(socket.socket()).connect_ex(("127.0.0.1", port))

    def denials(words):
        page.run(FILTER, words)
        rows = page.run(DENIALS)
        return [(reason.partition(":")[0], calls) for _, _, calls, reason in rows]

    at_edge, at_entry = ("at edge", "2"), ("at entry", "1")
    wait_for(lambda: denials("") == [at_edge, at_entry], "a row for each entry node", interval=0.5)
    assert denials("cron") == [at_edge, at_entry]
    assert denials("entry") == [at_entry]
    assert denials("cron team=billing") == [at_edge]
    assert "db" in page.text("#services") and "cron" in page.text("#graph")
    assert denials("nobody") == []


def test_the_root_and_a_trailing_slash_lead_to_the_page(pair, stack):
    browser = stack.enter_context(Browser())
    origin = f"https://localhost:{pair.entry.port}"
    for path in "/", "/ui/":
        browser.open(f"{origin}{path}#token={view_token(pair)}")
        await_texts(browser, "#health", "healthy")
        assert browser.run("return location.href") == f"{origin}/ui"


def test_long_names_wrap(pair, page, tmp_path):
    register(pair, "opentelemetry.proto.collector.metrics.v1.MetricsService", "x" * 95)
    await_texts(page, "#services", "MetricsService", "x" * 95)
    cells = "[...document.querySelectorAll('#services td')]"
    rightmost = f"return Math.max(...{cells}.map((cell) => cell.getBoundingClientRect().right))"
    edge = "return document.querySelector('#services').parentNode.getBoundingClientRect().right"
    for width in 1280, 390:
        page.look(width, 860, phone=width < 500)
        page.picture(tmp_path / f"{width}.png")
        assert page.run(rightmost) <= page.run(edge)
        assert page.run("return document.documentElement.scrollWidth") <= width


def test_the_dialog_displays_the_state_of_each_instance(pair, page):
    for instance in "blue", "green":
        pair.services("register", "db", "--upstream=tcp://127.0.0.1:1", "--health=none", f"--instance={instance}")
    pair.services("drain", "db", "--instance=blue")
    await_texts(page, "#services", "1 of 2")
    page.click("#services [data-service=db]")

    def await_rows(*texts):
        wait_for(lambda: all(text in " ".join(page.text("#detail").split()) for text in texts), str(texts), 60, 0.5)

    await_rows("provider/blue draining", "provider/green serving")
    pair.provider.stop(signal.SIGKILL)
    await_rows("provider down")
    assert "(none)" not in page.text("#detail")


def test_many_services_can_be_filtered_and_their_findings_unfolded(pair, page, tmp_path):
    names = [f"svc-{number:02}" for number in range(60)]
    register(pair, *names)
    pair.awaits(names[-1], "serving")
    for name in names:
        subprocess.run([*pair.cluster.as_admin(), "services", "connect", name], input="", capture_output=True)
    await_texts(page, "#graph-omitted", "20 of 60 pairs")
    page.type("#service-filter", "svc-5")
    assert page.text("#services").count("svc-") == 10 and page.text("#graph-omitted") is None

    pair.provider.stop(signal.SIGKILL)
    await_texts(page, "#problems summary", "60 \N{MULTIPLICATION SIGN} no provider", "and 55 more")
    assert "provider: it is down" in page.text("#problems") and "svc-59" not in page.text("#problems")
    page.picture(tmp_path / "folded.png")
    page.click("#problems summary")
    before = page.text("#seen")
    wait_for(lambda: page.text("#seen") != before, "the next round")
    assert all(f"{name}: it has no provider" in page.text("#problems") for name in names)
    assert page.complaints() == []


def test_the_page_marks_a_denied_caller(pair, stack):
    port = pair.offer("files", serve_http(stack), "http")
    scopes = ["--scope=p2p.v1.ClusterService/*", "--scope=p2p.v1.InsightService/GetStats"]
    token = pair.cluster.p2pctl("token", "issue", "--subject=viewer", *scopes)
    edges = "return [...document.querySelectorAll('#graph .denied')].map(it => it.textContent)"
    with Browser() as browser:
        assert [get(port, "/"), get(port, "/", **{"p2p-authorization": f"Bearer {token}"})] == [200, 403]
        browser.open(f"https://localhost:{pair.entry.port}/ui#token={token}")
        [denied] = wait_for(lambda: browser.run(edges), "a denied caller is drawn", interval=0.3)
        assert denied.startswith("viewer → files")
        assert "denied" in browser.run("return document.querySelector('#graph .denial').textContent")
