"""Opens the web UI in Chromium, and waits for what it shows."""

from contextlib import ExitStack

from harness.browser import Browser
from harness.process import wait_for

from .node_pair import Pair


def await_texts(browser: Browser, selector: str, *texts: str) -> None:
    wait_for(lambda: all(text in (browser.text(selector) or "") for text in texts), f"{selector}: {texts}", 60, 0.5)


def view_token(pair: Pair) -> str:
    return pair.cluster.p2pctl("token", "issue", "--subject=oncall", "--view")


def open_page(pair: Pair, stack: ExitStack) -> Browser:
    """A browser that shows the healthy cluster to a token with --view."""
    browser: Browser = stack.enter_context(Browser())
    browser.look(1280, 860)
    browser.open(f"https://localhost:{pair.entry.port}/ui#token={view_token(pair)}")
    await_texts(browser, "#health", "healthy")
    return browser
