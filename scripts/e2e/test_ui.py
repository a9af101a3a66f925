"""What /ui leads with in an outage, in Chromium."""

import signal
import socket
from functools import partial

from harness.browser import Browser
from harness.process import wait_for

from .support.node_pair import Pair


def await_texts(browser, selector, *texts):
    wait_for(lambda: all(it in (browser.text(selector) or "") for it in texts), f"{selector}: {texts}", 60, 0.5)


def test_the_page_leads_with_an_outage_and_its_fix(pair, stack, tmp_path):
    names = "db.orders", "db.staging", "db.cache", "shop-api"
    servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in names]
    ports = [pair.offer(name, server.getsockname()[1]) for name, server in zip(names, servers, strict=True)]
    token = pair.cluster.p2pctl("token", "issue", "--subject=oncall", "--view")
    browser = stack.enter_context(Browser())
    shows = partial(await_texts, browser)
    browser.open(f"https://localhost:{pair.entry.port}/ui#token={token}")
    shows("#lead .alive", "4 of 4", "services are healthy")
    for server in servers[:3]:
        server.close()
    for _ in range(5):
        stack.enter_context(socket.socket()).connect_ex(("127.0.0.1", ports[0]))
    shows("#lead .down", "1 of 4", "3 down")
    shows("#lead", "100 %", "2 of 2")
    shows("#problems .critical", "no provider; the instance", "refuses connections", "Fix: start its server")
    for width, dark in (1280, False), (1280, True), (390, False):
        browser.look(width, 860, dark, phone=width < 500)
        assert browser.run("return document.documentElement.scrollWidth") <= width
        assert browser.run("const it = document.querySelector('#graph'); return it.scrollWidth <= it.clientWidth")
        browser.picture(tmp_path / f"{width}-{dark}.png")
    assert browser.complaints() == []

    # shop-api has had no call, so only its stopped host tells of it.
    pair.provider.stop()
    shows("#lead", "0 of 4", "1 of 2", "1 stopped")
    assert browser.text("#events").count("left") == 1
    pair.entry.stop()
    shows("#health", "unknown")


def test_the_page_shows_the_services_of_lost_hosts(new_cluster, stack):
    cluster = new_cluster("entry", "provider", "spare")
    pair = Pair(cluster)
    spare = pair.start("spare")
    port = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024)).getsockname()[1]
    for node in pair.provider, spare:
        cluster.p2pctl("services", "register", "db.orders", f"--upstream=tcp://127.0.0.1:{port}", at=node.address)
    token = cluster.p2pctl("token", "issue", "--subject=oncall", "--view")
    browser = stack.enter_context(Browser())
    shows = partial(await_texts, browser)
    browser.open(f"https://localhost:{pair.entry.port}/ui#token={token}")
    shows("#services .alive", "2 of 2")
    shows("#health", "healthy")

    # A planned stop degrades nothing, but the page no longer calls the whole cluster healthy.
    spare.stop()
    shows("#lead", "1 stopped")
    shows("#services .alive", "1 of 2")
    shows("#health.healthy ~ #seen", "entry")
    assert browser.text("#health") is None

    spare = pair.start("spare", spare.port)
    shows("#services .alive", "2 of 2")
    spare.stop(signal.SIGKILL)
    shows("#problems", "Fix: start its host")
    shows("#lead .suspect", "0 of 1", "1 degraded")
    shows("#services .suspect", "1 of 2")

    pair.provider.stop(signal.SIGKILL)
    shows("#lead .down", "1 unreachable from here")
