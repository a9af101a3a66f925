"""What /ui leads with in an outage, in Chromium."""

import socket

from harness.browser import Browser
from harness.process import wait_for


def test_the_page_leads_with_an_outage_and_its_fix(pair, stack, tmp_path):
    names = "db.orders", "db.staging", "db.cache", "shop-api"
    servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in names]
    ports = [pair.offer(name, server.getsockname()[1]) for name, server in zip(names, servers, strict=True)]
    token = pair.cluster.p2pctl("token", "issue", "--subject=oncall", "--view")
    browser = stack.enter_context(Browser())

    def shows(selector, *texts):
        wait_for(lambda: all(it in (browser.text(selector) or "") for it in texts), f"{selector}: {texts}", 60, 0.5)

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
        browser.picture(tmp_path / f"{width}-{dark}.png")
    assert browser.complaints() == []

    # shop-api has had no call, so only its stopped host tells of it.
    pair.provider.stop()
    shows("#lead", "0 of 4", "1 of 2", "1 stopped")
    pair.entry.stop()
    shows("#health", "unknown")
