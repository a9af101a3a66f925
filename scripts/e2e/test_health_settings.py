"""`health_timeout`, `health_host`, `fence: false` and a redirected check, with the findings that name them."""

import signal
import socket
import time
from urllib.request import urlopen

import pytest

from harness.process import TIMEOUT, Trouble, wait_for

from .support.echo_client import echoes
from .support.server import serve_http, serve_tcp


class HealthPage:
    """The path /up of a web server, with the `status`, the `delay` and the required `host` that the test sets."""

    def __init__(self, stack):
        self.status, self.delay, self.host = 200, 0, None
        self.port = serve_http(stack, self.respond)
        self.url = f"--health-url=http://127.0.0.1:{self.port}/up"

    def respond(self, request):
        if request.path != "/up":
            request.respond(200)
            return
        time.sleep(self.delay)
        request.respond(self.status if self.host in (None, request.headers["host"]) else 400)


def await_finding(pair, text):
    wait_for(lambda: text in pair.cluster.attempt("doctor", "-ojson").stdout, text, interval=0.5)


@pytest.mark.parametrize("fences", [True, False])
def test_only_a_fence_resets_connections_for_a_failed_check(pair, stack, fences):
    web = HealthPage(stack)
    flags = [web.url, "--health-interval=200ms", *([] if fences else ["--no-fence"])]
    port = pair.offer("bus", serve_tcp(stack), "tcp", *flags)
    client = stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT))
    assert echoes(client)
    web.status = 503
    failures = ("p2p_upstream_check_failures_total", '{service="bus",reason="unhealthy"}')
    wait_for(lambda: pair.provider.metric(*failures) >= 4, "four failed checks", interval=0.2)
    assert echoes(client) != fences


def test_without_a_fence_a_failing_instance_is_no_standby(pair, stack):
    good, bad = HealthPage(stack), HealthPage(stack)
    port = serve_tcp(stack)
    pair.offer("bus", port, "tcp", good.url, "--no-fence")
    bad.status = 503
    line = ["services", "register", "bus", "--instance=new", f"--upstream=tcp://127.0.0.1:{port}", bad.url]
    assert "--no-fence" in pair.cluster.attempt(*line, at=pair.provider.address).stderr
    pair.cluster.p2pctl(*line, "--no-fence", at=pair.provider.address)
    await_finding(pair, "provider/new is failing")
    assert "standby" not in pair.cluster.attempt("doctor").stdout
    with pytest.raises(Trouble, match=r"exited with 8.*HTTP 503"):
        pair.services("enable", "bus", "--instance=new", "--wait=2s")


def test_a_slow_check_passes_with_the_timeout_that_its_finding_suggests(pair, stack):
    web = HealthPage(stack)
    port = pair.offer("web", web.port, "http", "--health-url=/up", "--health-interval=200ms")
    web.delay = 2.2
    await_finding(pair, "--health-timeout")
    pair.register("web", web.port, "http", "--health-url=/up", "--health-timeout=5s")
    pair.provider = pair.restart(pair.provider, signal.SIGTERM)
    pair.awaits("web", "serving")
    assert urlopen(f"http://127.0.0.1:{port}/").status == 200


@pytest.mark.smoke
def test_a_server_that_checks_host_passes_with_the_name_that_its_finding_suggests(pair, stack):
    web = HealthPage(stack)
    web.host = "shop.example"
    pair.register("web", web.port, "http", "--health-url=/up")
    await_finding(pair, "--health-host")
    assert "standby" not in pair.cluster.attempt("doctor").stdout
    pair.register("web", web.port, "http", "--health-url=/up", "--health-host=shop.example")
    pair.awaits("web", "serving")


def test_a_redirected_check_is_named_and_not_taken_for_a_standby(pair, stack):
    web = HealthPage(stack)
    web.status = 301
    pair.register("web", web.port, "http", "--health-url=/up")
    await_finding(pair, "exempt the health path")
    report = pair.cluster.attempt("doctor", "-ojson").stdout
    assert "HTTP 301 (a redirect)" in report and "standby" not in report
