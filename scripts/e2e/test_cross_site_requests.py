"""Pages of other sites get none of the rights that a listener gives to the browser's user."""

import json
import os

import grpc
import pytest

from harness.browser import Browser
from harness.process import free_ports, run

from .support.server import serve_grpc, serve_http

LOAD_IMAGE = """const image = new Image();
image.referrerPolicy = arguments[1];
image.src = arguments[0];
return new Promise((done) => { image.onload = image.onerror = () => done() })"""
OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


@pytest.fixture
def listener(pair, stack):
    """The address at which this user reaches a gRPC server."""
    server = serve_grpc(stack, {"shop.Prices/Ask": lambda message, _context: message})
    return f"127.0.0.1:{pair.offer('shop.Prices', server, 'grpc')}"


@pytest.mark.smoke
def test_only_own_and_allowed_pages_reach_a_named_service(new_cluster, stack):
    paths = []

    def serve_page(request):
        paths.append(request.path)
        request.respond(200, headers={"content-type": "text/html"})

    upstream, (port,) = serve_http(stack, serve_page), free_ports(1)
    cluster = new_cluster("c")
    service = {"name": "shop-api", "protocol": "http", "upstream": f"http://127.0.0.1:{upstream}"}
    cluster.start("c", settings={"services": [service], "policy_listener_ports": [port]}).await_ready()
    listener = {"service": "shop-api", "protocol": "http", "by_name": True, "listen": f"127.128.0.1:{port}"}
    options = {"hosts": ["shop.example"], "allowed_origins": [f"http://friend.example:{upstream}"], "nodes": ["c"]}
    policy = {
        "workloads": {"app": {"nodes": ["c"], "user": str(os.geteuid())}},
        "access": [{"methods": ["shop-api/*"], "allow": ["workload:app"]}],
        "providers": [{"services": ["shop-api"], "nodes": ["c"]}],
        "listeners": [listener | options],
    }
    with open("policy.yaml", "w") as file:
        json.dump(policy, file)
    # This node has no p2p-host.
    assert cluster.attempt("policy", "apply", "policy.yaml").returncode == 6
    assert f"does not work, so connect to 127.128.0.1:{port}" in cluster.attempt("listeners", "list").stderr

    named = f"http://shop-api.p2p.internal:{port}"
    rules = (
        "--host-resolver-rules=MAP *.p2p.internal 127.128.0.1, MAP shop.example 127.128.0.1, MAP *.example 127.0.0.1"
    )
    with Browser("--no-proxy-server", rules) as browser:
        for page, name, referrer_policy in (
            (named, "own", ""),
            (f"http://friend.example:{upstream}", "allowed", ""),
            (f"http://other.example:{upstream}", "foreign", ""),
            (f"http://other.example:{upstream}", "hidden", "no-referrer"),
        ):
            browser.open(f"{page}/page-{name}")
            browser.run(LOAD_IMAGE, f"{named}/image-{name}", referrer_policy)
            if page != named:
                browser.run(LOAD_IMAGE, f"http://shop.example:{port}/image-{name}-by-host", referrer_policy)
    assert "/page-own" in paths
    assert [path for path in paths if "image" in path] == ["/image-own", "/image-allowed", "/image-allowed-by-host"]

    run("curl", "-fsS", "--noproxy", "*", "-H", "host: shop.example", f"http://127.128.0.1:{port}/public")
    assert paths[-1] == "/public"


@pytest.mark.parametrize("header", ["origin", "sec-fetch-site"])
def test_a_call_that_looks_like_a_pages_is_refused_with_its_header(listener, header):
    with grpc.insecure_channel(listener, OPTIONS) as channel:
        call = channel.unary_unary("/shop.Prices/Ask")
        refused = call.future(b"", timeout=10, metadata=[(header, "https://shop.example")])
        assert (refused.code(), f"`{header}`" in refused.details()) == (grpc.StatusCode.UNAUTHENTICATED, True)
        assert call(b"tea", timeout=10) == b"tea"
