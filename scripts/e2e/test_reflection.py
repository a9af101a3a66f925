"""Schemas, health checks and findings are extras: none of them fails a call that a plain proxy would serve."""

import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
from urllib.error import HTTPError
from urllib.request import urlopen

import grpc
import h2.connection
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from harness.process import free_ports, wait_for
from harness.servers import GRPC_JS, TOOLS, install_from_npm

from .support.load import load
from .support.mesh import Mesh
from .support.server import serve_http

SERVICES = ["pay.Cards", "pay.Refunds"]
NODE_SERVER = """
const grpc = require("@grpc/grpc-js");
const definition = require("@grpc/proto-loader").loadSync("orders.proto");
const server = new grpc.Server();
server.addService(definition["shop.v1.Orders"], { Echo: ({ request }, respond) => respond(null, request) });
new (require("@grpc/reflection").ReflectionService)(definition).addToServer(server);
server.bindAsync(process.argv[1], grpc.ServerCredentials.createInsecure(), () => console.log("ready"));
"""
ORDERS = """syntax = "proto3"; package shop.v1;
import "google/protobuf/struct.proto"; import "google/protobuf/timestamp.proto"; import "money.proto";
service Orders { rpc Echo(Order) returns (Order); }
message Order {
  google.protobuf.Timestamp placed = 1; google.protobuf.Struct notes = 2; map<string, common.Money> prices = 3;
}
"""


class PayServer(reflection_pb2_grpc.ServerReflectionServicer):
    """Responds with its name. Its reflection cannot deliver the imports of the `broken` services."""

    def __init__(self, stack, name, port=None, broken=(), is_busy=False):
        self.broken = broken
        self.is_busy = is_busy
        self.port = port or free_ports(1)[0]
        self.health = health.HealthServicer()
        self.server = grpc.server(ThreadPoolExecutor(8))
        do = grpc.unary_unary_rpc_method_handler(lambda *_: name.encode())
        self.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(it, {"Do": do}) for it in SERVICES])
        health_pb2_grpc.add_HealthServicer_to_server(self.health, self.server)
        reflection_pb2_grpc.add_ServerReflectionServicer_to_server(self, self.server)
        self.server.add_insecure_port(f"127.0.0.1:{self.port}")
        self.server.start()
        stack.callback(self.server.stop, 0)

    def entry(self, name):
        return [{"name": name, "upstream": f"http://127.0.0.1:{self.port}", "health_interval": "200ms"}]

    def ServerReflectionInfo(self, requests, context):
        for request in requests:
            if self.is_busy:
                context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "no worker is free")
            yield reflection_pb2.ServerReflectionResponse(**self.reflect(request))

    def reflect(self, request):
        if request.HasField("list_services"):
            return {"list_services_response": {"service": [{"name": it} for it in SERVICES]}}
        if (name := request.file_containing_symbol) not in SERVICES:
            return {"error_response": {"error_code": 5}}
        file = FileDescriptorProto(
            name=f"{name}.proto",
            package="pay",
            dependency=["validate.proto"] * (name in self.broken),
            message_type=[{"name": "M"}],
            service=[{"name": name[4:], "method": [{"name": "Do", "input_type": "M", "output_type": "M"}]}],
        )
        return {"file_descriptor_response": {"file_descriptor_proto": [file.SerializeToString()]}}


class PayMesh(Mesh):
    """`entry` with a listener and a channel to it, and the nodes w0, w1 and so on, one for each list of services."""

    def __init__(self, new_cluster, stack, *providers):
        names = [f"w{number}" for number in range(len(providers))]
        super().__init__(new_cluster("entry", *names))
        self.stack = stack
        [self.port] = free_ports(1)
        self.start_managed(stack, "entry", {"listeners": [{"listen": self.port, "workload": "app"}]})
        self.cluster.apply('workloads: {app: {nodes: ["*"]}}\naccess: [{methods: ["*"], allow: ["workload:app"]}]')
        for name, services in zip(names, providers, strict=True):
            self.start(name, {"services": services})
        self.channel = self.connect()

    def connect(self, **config):
        options = {"enable_http_proxy": 0, "use_local_subchannel_pool": 1, "service_config": json.dumps(config)}
        options = [(f"grpc.{name}", value) for name, value in options.items()]
        return self.stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{self.port}", options))

    def responders(self, service):
        calls = [self.channel.unary_unary(f"/{service}/Do").future(b"", timeout=30) for _ in range(20)]
        return {call.code().name if call.exception() else call.result().decode() for call in calls}

    def awaits(self, service, *names):
        wait_for(lambda: self.responders(service) == set(names), f"{service} is served by {names}", pause=0.1)

    def methods(self):
        return self.cluster.p2pctl("rpc", "list")


@pytest.mark.parametrize("name", ["pay.Cards", "pay.*"])
def test_a_release_with_incomplete_reflection_takes_its_turns(new_cluster, stack, name):
    old = PayServer(stack, "old")
    replaced = PayServer(stack, "old")
    shop = PayMesh(new_cluster, stack, old.entry(name), replaced.entry(name))
    shop.nodes["w1"].await_output("upstream is serving")
    replaced.server.stop(0).wait()
    PayServer(stack, "new", replaced.port, broken=["pay.Cards"])
    shop.nodes["w1"].await_output('does not provide "validate.proto"')
    shop.awaits("pay.Cards", "old", "new")
    old.server.stop(0)
    shop.awaits("pay.Cards", "new")


def test_a_server_that_is_too_busy_to_describe_itself_serves_and_is_asked_again(new_cluster, stack):
    server = PayServer(stack, "busy", is_busy=True)
    shop = PayMesh(new_cluster, stack, server.entry("pay.Cards"))
    shop.awaits("pay.Cards", "busy")
    assert "pay.Cards/Do" not in shop.methods()
    server.is_busy = False
    wait_for(lambda: "pay.Cards/Do" in shop.methods(), "the schema", pause=0.2)


def test_node_js_gets_its_schema_although_it_declares_no_imports(pair):
    install_from_npm(TOOLS / "npm", GRPC_JS)
    Path("orders.proto").write_text(ORDERS)
    Path("money.proto").write_text('syntax = "proto3"; package common; message Money { int32 cents = 1; }')
    address = f"127.0.0.1:{free_ports(1)[0]}"
    pair.cluster.run("node", ["node", "-e", NODE_SERVER, address]).await_output("ready")
    pair.services("register", f"--upstream=http://{address}")
    pair.awaits("shop.v1.Orders", "serving")
    order = {"placed": "2026-01-02T03:04:05Z", "notes": {"gift": True}, "prices": {"tea": {"cents": 350}}}
    assert json.loads(pair.cluster.p2pctl("rpc", "call", "shop.v1.Orders/Echo", json.dumps(order))) == order


@pytest.mark.parametrize("broken", [[], SERVICES])
def test_under_a_pattern_not_serving_stops_only_the_service_that_says_it(new_cluster, stack, broken):
    sick = PayServer(stack, "sick", broken=broken)
    shop = PayMesh(new_cluster, stack, sick.entry("pay.*"), PayServer(stack, "well").entry("pay.*"))
    shop.awaits("pay.Cards", "sick", "well")
    sick.health.set("pay.Cards", health_pb2.HealthCheckResponse.NOT_SERVING)
    shop.nodes["w0"].await_output("a service of an upstream is not serving")
    shop.awaits("pay.Cards", "well")
    shop.awaits("pay.Refunds", "sick", "well")
    sick.health.set("pay.Cards", health_pb2.HealthCheckResponse.SERVING)
    shop.awaits("pay.Cards", "sick", "well")


@pytest.mark.parametrize("service", ["", "pay.Cards"])
def test_a_client_that_checks_health_outlasts_a_restart_of_either_node(new_cluster, stack, service):
    server = PayServer(stack, "")
    shop = PayMesh(new_cluster, stack, server.entry("pay.Cards"))
    shop.awaits("pay.Cards", "")
    channel = shop.connect(loadBalancingConfig=[{"round_robin": {}}], healthCheckConfig={"serviceName": service})
    with load([lambda: (200, channel.unary_unary("/pay.Cards/Do")(b"", timeout=30))], pause=0.005):
        shop.restart("entry")
        shop.nodes["w0"].stop()
        shop.start_again("w0")


def test_an_only_instance_is_refused_after_three_failed_checks_in_a_row(pair, stack):
    statuses = SimpleQueue()
    asked = threading.Semaphore(0)

    def respond(request):
        if request.path == "/healthz":
            asked.release()
            request.respond(statuses.get())
        else:
            request.respond(200)

    def after(check):
        """The status of a request once the node has seen this result, as its next check shows."""
        statuses.put(check)
        assert asked.acquire(timeout=30)
        try:
            return urlopen(f"http://127.0.0.1:{port}/").status
        except HTTPError as error:
            return error.code

    server = serve_http(stack, respond)
    stack.callback(statuses.put, 200)
    port = pair.offer("api", server, "http")
    statuses.put(200)
    pair.register("api", server, "http", "--health-url=/healthz", "--health-interval=100ms")
    assert asked.acquire(timeout=30) and asked.acquire(timeout=30)
    assert [after(it) for it in (500, 503, 200, 500, 500, 500)] == [200] * 5 + [503]


def test_a_reset_for_a_protocol_error_is_logged_and_counted(new_cluster, stack):
    shop = PayMesh(new_cluster, stack)
    client = h2.connection.H2Connection()
    client.initiate_connection()
    pseudo = {":method": "POST", ":scheme": "http", ":path": "/rpc", ":authority": "localhost"}
    client.send_headers(1, [*pseudo.items(), ("content-length", "1")])
    client.send_data(1, b"more than one byte", end_stream=True)
    stack.enter_context(socket.create_connection(("127.0.0.1", shop.port))).sendall(client.data_to_send())
    shop.nodes["entry"].await_output("violates HTTP/2")
    assert shop.nodes["entry"].metric("p2p_stream_protocol_errors_total") == 1
