#!/usr/bin/env python3
"""Checks the page `/ui` in a real browser, with a real cluster behind it, and takes screenshots.

- A healthy cluster is shown without findings.
- An unauthenticated visitor is told how to get in. The command on the page creates a token, which the page accepts.
- The page shows members, services and their states, calls and events, on a wide screen and a phone, light and dark.
- Markup in a label is shown as text, no foreign script runs, and the console stays silent.
- A killed node is shown as down. A hidden page sends no requests.
- If the answering node hangs, the page says so, and continues once the node answers again.
- 1,000 made-up members can be filtered and sorted, and the page stays small.

If tmux is installed, it takes a screenshot of `p2pctl top`, too.

Prints a line for each check, and exits with 1 if one failed. The screenshots go to target/check_ui, or to --pictures.
The manual uses four of them: copy ui.png, ui-dark.png, ui-findings.png and top.png to docs/images.

Needs chromium and chromedriver (Debian: chromium, chromium-driver), and python3 with venv, and says what is missing. The first
run needs a network: it installs grpcio, for the services of the cluster, into a virtual environment in target/released. Takes
about two minutes after the build.
"""

import argparse
import base64
import os
import re
import shlex
import shutil
import signal
import sys
import time

from harness import released
from harness.browser import Browser, needs
from harness.crowd import Crowd
from harness.nodes import binaries
from harness.process import Trouble, main_with, wait_for
from harness.shop import HOSTILE, NODES, shop
from harness.terminal import Terminal

WIDE, PHONE = (1280, 960), (390, 844)
# Columns and rows.
TERMINAL = (132, 32)
# Seconds within which the page must refresh, if it does.
ROUND = 7
# Hides the panels below the map and the node's own, and returns the height of what remains.
CROP = """
const panel = (id) => document.getElementById(id).closest('section').getBoundingClientRect();
const bottom = Math.max(panel('map').bottom, panel('node').bottom);
for (const section of document.querySelectorAll('#shown section')) {
    section.style.visibility = section.getBoundingClientRect().bottom > bottom ? 'hidden' : '';
}
return Math.ceil(bottom + scrollY) + 20;
"""


class Page:
    """The page in a browser, and the number of failed checks."""

    def __init__(self, browser, pictures):
        self.browser, self.pictures, self.wrong = browser, pictures, 0

    def told(self, what, holds, found=""):
        print(f"{'PASS' if holds else 'FAIL'}  {what}{'' if holds else f': {found}'}", flush=True)
        self.wrong += not holds

    def becomes(self, what, selector, *texts):
        """Waits until an element shows all of `texts`."""
        try:
            wait_for(lambda: all(text in (self.browser.text(selector) or "") for text in texts), what, interval=0.2)
            self.told(what, True)
        except Trouble:
            self.told(what, False, f"{selector} is {self.browser.text(selector)!r}")

    def picture(self, name, whole=False):
        for form, size, dark in [("wide", WIDE, False), ("wide-dark", WIDE, True), ("phone", PHONE, False), ("phone-dark", PHONE, True)]:
            phone = size == PHONE
            self.browser.look(*size, dark, phone)
            over = self.browser.run("return document.documentElement.scrollWidth - innerWidth")
            self.told(f"{name} fits a screen, {form}", over <= 0, f"it is {over} pixels too wide")
            self.browser.picture(os.path.join(self.pictures, f"{name}-{form}.png"), whole or phone)
        self.browser.look(*WIDE)

    def picture_for_manual(self, name, dark=False):
        """Takes a screenshot of the upper panels, so that no panel is cut."""
        self.browser.look(*WIDE, dark)
        self.browser.look(WIDE[0], self.browser.run(CROP), dark)
        self.browser.picture(os.path.join(self.pictures, f"{name}.png"))
        self.browser.run("for (const section of document.querySelectorAll('#shown section')) section.style.visibility = ''")
        self.browser.look(*WIDE)

    def silent(self, *expected):
        """Checks that the console has no messages except those that contain one of `expected`."""
        said = [line for line in self.browser.complaints() if not any(word in line for word in expected)]
        self.told("the console is silent", not said, said)


def healthy(page, cluster, node):
    """Looks at the cluster before anything is drained or killed."""
    token = cluster.p2pctl("token", "issue", "--subject=manual", "--view")
    page.browser.open(f"https://localhost:{node.port}/ui#token={token}")
    page.becomes("all hosts of a healthy cluster are alive", "#lead", f"{len(NODES)} of {len(NODES)}")
    # The rates and their chart need a few refreshes.
    time.sleep(6 * ROUND)
    page.told("and there are no findings", page.browser.text("#problems") is None, page.browser.text("#problems"))
    page.picture_for_manual("ui")
    page.picture_for_manual("ui-dark", dark=True)
    page.silent()


def enter(page, cluster, node):
    """Gets access as the page explains."""
    browser = page.browser
    browser.open(f"https://localhost:{node.port}/ui")
    page.becomes("an unauthenticated visitor is told how to get in", "#door", "p2pctl token issue", "p2pctl top", "access:")
    page.told("and sees no data", browser.text("#shown") is None and "api-1" not in browser.run("return document.body.textContent"))
    page.picture("door")
    browser.type("#token", "eyJ.not.real\n")
    page.becomes("an invalid token is refused, with the reason", "#refusal", "token")
    page.silent("401")
    program, *command = shlex.split(browser.text("#issue").replace("\\\n", " "))
    assert program == "p2pctl", program
    browser.type("#token", cluster.p2pctl(*command) + "\n")
    page.becomes("the token from the command on the page is accepted", "#members", *NODES)
    kept = browser.run("return document.cookie + JSON.stringify([localStorage, sessionStorage]) + location.href")
    page.told("the token is kept in memory only", "eyJ" not in kept, kept)
    browser.open("about:blank")
    browser.open(f"https://localhost:{node.port}/ui#token={cluster.p2pctl(*command)}")
    page.becomes("a token in the fragment opens the page", "#members", *NODES)
    address = browser.run("return location.href")
    page.told("and is removed from the address", address.endswith("/ui"), address)


def looks(page, nodes):
    browser = page.browser
    page.becomes("services have their providers and states", "#services", "shop.Orders", "3 of 3", "api-2", "draining", "1 of 2")
    page.becomes("the graph shows who calls whom", "#graph", "shop.Orders", "shop.Stock")
    page.becomes("limits are shown with the calls that they refused", "#node", "600/min, burst 30", "Connections")
    nodes["stock-2"].child.kill()
    page.becomes("a killed node is shown as down", "#members", "down")
    page.becomes("and among the events", "#events", "stock-2", "down")
    time.sleep(2 * ROUND)
    page.picture("cluster")
    page.picture_for_manual("ui-findings")
    browser.click('#members [data-node="mail-1"]')
    page.becomes("markup in a label is shown as text", "#detail", HOSTILE)
    ran = browser.run("return document.title === 'run' || document.querySelectorAll('main img, dialog img, main script').length > 0")
    page.told("and does not run", not ran)
    page.picture("member")
    browser.click('#detail [aria-label="Close"]')
    page.silent()


def top(cluster, node):
    """Returns the screen of `p2pctl top`, once it shows rates, as a web page."""
    command = [*cluster.as_admin(node.address), "top"]
    with Terminal(command, *TERMINAL) as terminal:
        wait_for(lambda: re.search(r"^\d+ calls/s", terminal.text(), re.MULTILINE), "p2pctl top shows rates", interval=0.3)
        time.sleep(ROUND)
        return terminal.page()


def picture_of(page, text, name):
    """Takes a screenshot of a self-contained web page, cropped to its size."""
    page.browser.open(f"data:text/html;base64,{base64.b64encode(text.encode()).decode()}")
    size = page.browser.run("return [document.body.offsetWidth, document.body.offsetHeight]")
    page.browser.look(*size)
    page.browser.picture(os.path.join(page.pictures, f"{name}.png"))


def life(page, node):
    """Checks that a hidden page sends no requests, and what the page says if the node does not answer."""
    asked = lambda: node.metric("p2p_http_requests_total", '{path="/cluster/events",status="200"}')  # noqa: E731
    away = "Object.defineProperty(document, 'hidden', { value: arguments[0], configurable: true });"
    away += "document.dispatchEvent(new Event('visibilitychange'))"
    page.browser.run(away, True)
    time.sleep(1)
    before = asked()
    time.sleep(ROUND)
    page.told("a hidden page sends no requests", asked() == before, f"{asked() - before:.0f} requests")
    page.browser.run(away, False)
    wait_for(lambda: asked() > before, "a page refreshes as soon as it is visible again", timeout=3, interval=0.2)
    node.child.send_signal(signal.SIGSTOP)
    page.becomes("when the node hangs, the page says so", "#alarm", "does not answer", "Try now")
    page.picture("silent")
    # First, because the button goes away as soon as a pending request gets its response.
    page.browser.click("#alarm button")
    node.child.send_signal(signal.SIGCONT)
    wait_for(lambda: page.browser.text("#alarm") is None, "the page continues", interval=0.2)
    page.told("and continues once the node answers again", True)
    page.browser.complaints()


def many(page, node):
    """Checks the page with 1,000 made-up members."""
    with Crowd(node) as url:
        page.browser.look(*WIDE)
        page.browser.open(url)
        page.becomes("1,000 members are counted", "#sums", "1,000", "996")
        size = page.browser.run("return document.querySelectorAll('*').length")
        page.told("and the page stays small", size < 2500, f"{size} elements")
        page.picture("crowd")
        page.browser.type("#filter", "zone=eu-1 api-09")
        page.becomes("members can be filtered", "#count", "of 1,000")
        page.browser.run("document.querySelector('#filter').value = ''")
        page.browser.click("#sums .down")
        rows = page.browser.run("return [...document.querySelectorAll('#members tbody tr')].map((row) => row.innerText)")
        page.told("one click shows those that are down", len(rows) == 2 and all("down" in row for row in rows), rows)
        page.silent()


def run():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pictures", help="folder for the screenshots")
    parser.add_argument("--binaries", type=os.path.abspath, metavar="DIR", help="default: build them in the release profile")
    arguments = parser.parse_args()
    if needs():
        raise Trouble(needs())
    released.enter_grpc_environment()
    folder = arguments.binaries or binaries(True)
    pictures = arguments.pictures or released.TARGET / "check_ui"
    os.makedirs(pictures, exist_ok=True)
    with shop(folder, sys.executable) as (cluster, nodes), Browser() as browser:
        page, first = Page(browser, pictures), nodes["coordinator-1"]
        browser.look(*WIDE)
        # This node has calls of its own to show.
        healthy(page, cluster, nodes["api-3"])
        cluster.p2pctl("services", "drain", "shop.Prices", at=nodes["api-2"].address)
        enter(page, cluster, first)
        looks(page, nodes)
        screen = top(cluster, first) if shutil.which("tmux") else print("SKIP  p2pctl top: tmux is missing")
        life(page, first)
        many(page, first)
        if screen:
            picture_of(page, screen, "top")
    print(f"screenshots are in {pictures}")
    return 1 if page.wrong else 0


if __name__ == "__main__":
    main_with(run)
