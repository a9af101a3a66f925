"""gRPC's health protocol, between a node and its servers and between clients and a node."""

import json

import grpc
import pytest
from grpc_health.v1 import health_pb2

from .support.load import load
from .support.pay import SERVICES, PayMesh, PayServer
from .support.server import serve_grpc

CHANNELS = 140
OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


@pytest.fixture
def listener(pair, stack):
    """The address at which this user reaches a gRPC server."""
    server = serve_grpc(stack, {"shop.Prices/Ask": lambda message, _context: message})
    return f"127.0.0.1:{pair.offer('shop.Prices', server, 'grpc')}"


@pytest.mark.parametrize("broken", [[], SERVICES])
def test_under_a_pattern_not_serving_stops_only_the_service_that_reports_it(new_cluster, stack, broken):
    sick = PayServer(stack, "sick", broken=broken)
    shop = PayMesh(new_cluster, stack, sick.entry("pay.*"), PayServer(stack, "well").entry("pay.*"))
    shop.awaits("pay.Cards", "sick", "well")
    sick.health.set("pay.Cards", health_pb2.HealthCheckResponse.NOT_SERVING)
    shop.nodes["w0"].await_output("a service of an upstream is not serving")
    shop.awaits("pay.Cards", "well")
    shop.awaits("pay.Refunds", "sick", "well")
    sick.health.set("pay.Cards", health_pb2.HealthCheckResponse.SERVING)
    shop.awaits("pay.Cards", "sick", "well")


@pytest.mark.smoke
@pytest.mark.parametrize("service", ["", "pay.Cards"])
def test_a_client_that_checks_health_outlasts_a_restart_of_either_node(new_cluster, stack, service):
    server = PayServer(stack, "")
    shop = PayMesh(new_cluster, stack, server.entry("pay.Cards"))
    shop.awaits("pay.Cards", "")
    channel = shop.connect(loadBalancingConfig=[{"round_robin": {}}], healthCheckConfig={"serviceName": service})
    with load([lambda: (200, channel.unary_unary("/pay.Cards/Do")(b"", timeout=30))], interval=0.005):
        shop.restart("entry")
        shop.nodes["w0"].stop()
        shop.start_again("w0")


def test_all_channels_of_a_workload_may_watch_health(pair, listener, stack):
    config = {"loadBalancingConfig": [{"round_robin": {}}], "healthCheckConfig": {"serviceName": "shop.Prices"}}
    options = [*OPTIONS, ("grpc.service_config", json.dumps(config))]
    channels = [stack.enter_context(grpc.insecure_channel(listener, options)) for _ in range(CHANNELS)]
    calls = [channel.unary_unary("/shop.Prices/Ask").future(b"tea", timeout=30) for channel in channels]
    assert [call.result() for call in calls] == [b"tea"] * CHANNELS
    assert pair.entry.metric("p2p_health_watches") == CHANNELS
