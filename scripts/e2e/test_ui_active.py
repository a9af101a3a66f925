"""How /ui and `cluster events` show the active instance of a service, in Chromium."""

import json
import signal

from harness.process import wait_for

from .support.server import serve_http
from .support.ui import await_texts, open_page


def test_the_page_and_the_events_name_the_active_instance(pair, stack):
    primaries = {"a"}

    def register(instance):
        port = serve_http(stack, lambda request: request.respond(200 if instance in primaries else 503))
        health = f"--health-url=http://127.0.0.1:{port}/", "--health-interval=200ms"
        pair.register("db", port, "tcp", f"--instance={instance}", "--one-active", "--standby", *health)

    def changes():
        events = json.loads(pair.mesh.p2pctl("entry", "cluster", "events", "-o", "json"))["items"]
        return [event for event in events if event["kind"] == "active_instance"]

    page = open_page(pair, stack)
    register("a")
    register("b")
    pair.allow("db")
    pair.listen("db")
    await_texts(page, "#services", "provider/aactive for ")
    await_texts(page, "#events", "db uses provider/a")

    primaries.remove("a")
    await_texts(page, "#services", "0 of 2")
    primaries.add("b")
    await_texts(page, "#events", "db moved from provider/a to provider/b")

    # The old primary returns, and gets no calls.
    primaries.add("a")
    await_texts(page, "#services", "provider/ainactive", "provider/bactive for ")
    page.click("[data-service=db]")
    await_texts(page, "#detail", "inactive", "active for ")
    assert page.complaints() == []

    # The choice outlives the entry node's process, and so does its event.
    pair.restart(pair.entry, signal.SIGTERM)
    wait_for(lambda: [change["instance"] for change in changes()] == ["b"], "the stored choice is an event")
