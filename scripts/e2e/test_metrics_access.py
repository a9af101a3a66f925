"""What Prometheus may read without secrets, and outages that no call's status shows."""

import json
import os
import pwd
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from harness.browser import Browser
from harness.nodes import await_alive
from harness.process import PATIENCE, free_ports, wait_for

from .support.findings import findings, get
from .support.server import serve_http

SCRAPES = ["/prometheus/targets", "/metrics", "/metrics?node=c", "/metrics?node=nat"]


def test_metrics_users_may_scrape_and_do_nothing_else(new_cluster):
    cluster = new_cluster("c", "w", "nat", metrics_require_auth=True)
    port, of_workload = free_ports(2)
    listeners = [{"listen": f"127.0.0.1:{port}"}, {"listen": f"127.0.0.1:{of_workload}", "workload": "app"}]
    nodes = [
        cluster.start("c"),
        cluster.start("w", settings={"listeners": listeners, "metrics_users": [pwd.getpwuid(os.geteuid()).pw_name]}),
        cluster.start("nat", settings={"outbound_only": True, "advertise_addresses": []}),
    ]
    await_alive(nodes)
    wait_for(lambda: get(port, SCRAPES[-1]) == 200, "a relay is known")
    with ThreadPoolExecutor(16) as pool:
        assert set(pool.map(lambda path: get(port, path), SCRAPES * 70)) == {200}
    assert {get(port, path) for path in ["/cluster/nodes", "/cluster/events"]} <= {401, 403}
    assert {get(of_workload, path) for path in SCRAPES} <= {401, 403}
    for page in {"origin": "http://shop.example"}, {"host": "shop.example"}:
        assert all(get(port, path, **page) in (401, 403, 421) for path in SCRAPES[::2])
    other = f"[{os.geteuid() + 1}]"
    cluster.p2pctl("config", "set", "metrics_users", other, "--file=w.yaml", "--reload", at=nodes[1].address)
    assert {get(port, path) for path in SCRAPES[::2]} <= {401, 403}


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
    wait_for(lambda: give_up() >= hung, "both hangs are findings", 2 * PATIENCE)
    assert [give_up() for _ in range(3)] == [hung] * 3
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

    wait_for(write_and_close, "the drop is reported", pause=1)


def test_the_page_marks_a_denied_caller(pair, stack):
    port = pair.offer("files", serve_http(stack), "http")
    scopes = ["--scope=p2p.v1.ClusterService/*", "--scope=p2p.v1.InsightService/GetStats"]
    token = pair.cluster.p2pctl("token", "issue", "--subject=viewer", *scopes)
    edges = "return [...document.querySelectorAll('#graph .denied')].map(it => it.textContent)"
    with Browser() as browser:
        assert [get(port, "/"), get(port, "/", **{"p2p-authorization": f"Bearer {token}"})] == [200, 403]
        browser.open(f"https://localhost:{pair.entry.port}/ui#token={token}")
        [denied] = wait_for(lambda: browser.run(edges), "a denied caller is drawn", pause=0.3)
        assert denied.startswith("viewer → files")
        assert "denied" in browser.run("return document.querySelector('#graph .denial').textContent")


def test_doctor_examines_a_node_at_an_address_that_its_certificate_lacks(new_cluster):
    cluster = new_cluster("c", "moved")
    first = cluster.start("c")
    cluster.start("moved", settings={"bind_address": "127.0.0.2", "advertise_addresses": []})
    wait_for(lambda: first.ready() and first.states().get("moved") == "alive", "it joins", pause=0.2)
    items = json.loads(cluster.attempt("doctor", "-ojson", at=first.address).stdout)["items"]
    assert [it for it in items if it["check"] not in ("open_files", "ca_backup")] == []
