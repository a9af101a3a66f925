"""What ordinary clients and operators do meets no limit, and causes no false message."""

import json
import subprocess
from pathlib import Path

import grpc
import pytest

from harness.process import free_ports

from .support.mesh import Mesh
from .support.server import serve_grpc

CHANNELS = 140
OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


@pytest.fixture
def listener(pair, stack):
    """The address at which this user reaches a gRPC server."""
    server = serve_grpc(stack, {"shop.Prices/Ask": lambda message, _context: message})
    return f"127.0.0.1:{pair.offer('shop.Prices', server, 'grpc')}"


def test_all_channels_of_a_workload_may_watch_health(pair, listener, stack):
    config = {"loadBalancingConfig": [{"round_robin": {}}], "healthCheckConfig": {"serviceName": "shop.Prices"}}
    options = [*OPTIONS, ("grpc.service_config", json.dumps(config))]
    channels = [stack.enter_context(grpc.insecure_channel(listener, options)) for _ in range(CHANNELS)]
    calls = [it.unary_unary("/shop.Prices/Ask").future(b"tea", timeout=30) for it in channels]
    assert [call.result() for call in calls] == [b"tea"] * CHANNELS
    assert pair.entry.metric("p2p_health_watches") == CHANNELS


@pytest.mark.parametrize("header", ["origin", "sec-fetch-site"])
def test_a_call_that_looks_like_a_pages_is_refused_with_its_header(listener, header):
    with grpc.insecure_channel(listener, OPTIONS) as channel:
        ask = channel.unary_unary("/shop.Prices/Ask")
        refused = ask.future(b"", timeout=10, metadata=[(header, "https://shop.example")])
        assert (refused.code(), f"`{header}`" in refused.details()) == (grpc.StatusCode.UNAUTHENTICATED, True)
        assert ask(b"tea", timeout=10) == b"tea"


def test_an_address_as_server_name_and_a_removed_listener_log_no_warning(new_cluster, stack):
    cluster = new_cluster("c")
    node = Mesh(cluster).start_managed(stack, "c")
    client = ["openssl", "s_client", "-connect", node.address, "-servername", "127.0.0.1"]
    subprocess.run(client, stdin=subprocess.DEVNULL, capture_output=True, check=True)
    for port in free_ports(8):
        cluster.p2pctl("listeners", "add", "db", "--protocol=tcp", f"--listen={port}", "--file=c.yaml")
        cluster.p2pctl("listeners", "remove", f"--listen={port}", "--file=c.yaml")
    node.stop()
    assert [it for it in Path(node.log).read_text().splitlines() if "SNI" in it or "not accepted" in it] == []
