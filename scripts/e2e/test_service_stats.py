"""`services stats`, `rpc tap`, `top` and /ui name a broken instance and a slow caller, at any node."""

import json
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import grpc
import pytest

from harness.browser import Browser
from harness.nodes import Cluster, Node
from harness.process import run, wait_for

from .support.server import serve_grpc

SERVICE, BROKEN, SLOW = "shop.Stock", "provider/b", "batch"
SECRET = "a-secret-of-the-caller"


def serve_instance(stack: ExitStack, is_broken: bool) -> int:
    def get(request: bytes, context: Any) -> bytes:
        if is_broken:
            context.abort(grpc.StatusCode.INTERNAL, SECRET)
        time.sleep(0.8 if SLOW.encode() in request else 0)
        return b""

    return serve_grpc(stack, {f"{SERVICE}/Get": get})


@contextmanager
def caller(cluster: Cluster, entry: Node, name: str) -> Iterator[None]:

    token = cluster.p2pctl("token", "issue", "--subject", name, "--scope", "shop.*")
    metadata, stopped = [("authorization", f"Bearer {token}"), ("x-key", SECRET)], threading.Event()

    def call() -> None:
        tls = grpc.ssl_channel_credentials(Path(cluster.certificate("ca")).read_bytes())
        with grpc.secure_channel(entry.address, tls, [("grpc.enable_http_proxy", 0)]) as channel:
            while not stopped.wait(0.03):
                with suppress(grpc.RpcError):
                    channel.unary_unary(f"/{SERVICE}/Get")(f"{name} {SECRET}".encode(), 10, metadata)

    threading.Thread(target=call, daemon=True).start()
    yield
    stopped.set()


def check_commands(cluster: Cluster, p2pctl: list[str], start_caller: Callable[[str], None]) -> None:
    def worst(grouping: str) -> dict[str, str]:
        rows = json.loads(run(*p2pctl, "services", "stats", "--by", grouping, "-o", "json"))["items"]
        return {row["name"]: f"{row['problem']}: {row['why']}" for row in rows if row["problem"]}

    start_caller("web")
    wait_for(lambda: "it is ejected" in worst("instance").get(BROKEN, ""), "stats names the instance", interval=0.5)
    # Only now, or its failures could outweigh its slowness.
    start_caller(SLOW)
    wait_for(lambda: worst("caller").get(SLOW, "").startswith("slow"), "stats names the caller", interval=0.5)
    assert list(worst("instance")) == [BROKEN], "the instances with a problem"
    for arguments in ["services", "stats", SERVICE, "--by", "instance"], ["top", "--once"]:
        text = run(*p2pctl, *arguments)
        print(text, end="\n\n")
        assert BROKEN in text and "failing" in text, arguments[0]

    def doctor() -> str:
        text = subprocess.run([*p2pctl, "doctor"], stdout=subprocess.PIPE, text=True).stdout
        return text if f"the instance {BROKEN} is failing" in text else ""

    assert SLOW not in wait_for(doctor, "doctor names the instance", 60, 1), "a slow caller is no finding"
    errors = cluster.run("errors", [*p2pctl, "rpc", "tap", SERVICE, "--errors"])
    slow = cluster.run("slow", [*p2pctl, "rpc", "tap", "--slower-than", "700ms", "--caller", SLOW])
    # An ejected instance gets a trial call every 20 s at the latest.
    for tap, text in (errors, f"entry > {BROKEN}"), (slow, f"{SLOW} > entry"):
        tap.await_output(text, timeout=60)
        print(Path(tap.log).read_text().splitlines()[-1])
        assert SECRET not in Path(tap.log).read_text(), "a message or metadata in the tap"
    assert "INTERNAL by service" in Path(errors.log).read_text(), "who gave the status"


def check_page(cluster: Cluster, node: Node) -> None:
    scopes = ["--scope=p2p.v1.ClusterService/*", "--scope=p2p.v1.InsightService/GetStats"]
    with Browser() as browser:

        def await_texts(selector: str, *texts: str) -> None:
            wait_for(lambda: all(text in (browser.text(selector) or "") for text in texts), f"{selector} shows {texts}")

        browser.look(1280, 860)
        browser.open(f"https://localhost:{node.port}/ui")
        wait_for(lambda: browser.text("#door"), "the page")
        browser.type("#token", cluster.p2pctl("token", "issue", "--subject=viewer", *scopes) + "\n")
        await_texts("#services", SERVICE, "2 of 3", BROKEN)
        assert browser.text("#health") == "degraded", "the page's verdict"
        edges = browser.run(
            "return [...document.querySelectorAll('#graph :is(.suspect, .down)')].map(it => it.textContent)"
        )
        assert any(edge.startswith(f"{SLOW} → {SERVICE}") for edge in edges), f"the slow edge among {edges}"
        browser.click(f'[data-service="{SERVICE}"]')
        await_texts("#detail", BROKEN, "INTERNAL", SLOW)
        assert [line for line in browser.complaints() if "401" not in line] == [], "the console"


@pytest.mark.smoke
def test_every_view_names_a_broken_instance_and_a_slow_caller(new_cluster, stack):
    names = ["coordinator", "entry", "provider", "bystander"]
    cluster = new_cluster(*names)
    upstreams = {name: f"http://127.0.0.1:{serve_instance(stack, is_broken=name == 'b')}" for name in "abc"}
    services = [{"name": SERVICE, "instance": name, "upstream": url} for name, url in upstreams.items()]
    nodes = {name: cluster.start(name, settings={"services": services if name == "provider" else []}) for name in names}
    for node in nodes.values():
        node.await_ready()
    wait_for(lambda: "provider/c" in cluster.p2pctl("services", "list", at=nodes["entry"].address), "the service")
    bystander = nodes["bystander"]
    p2pctl = cluster.as_admin(bystander.address)
    check_commands(cluster, p2pctl, lambda name: stack.enter_context(caller(cluster, nodes["entry"], name)))
    check_page(cluster, bystander)
