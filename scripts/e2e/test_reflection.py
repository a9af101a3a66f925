"""Schemas from a server's reflection. A gap in them fails no call that a plain proxy would serve."""

import json
from pathlib import Path

import pytest

from harness.process import free_ports, wait_for
from harness.servers import GRPC_JS, TOOLS, install_from_npm

from .support.pay import PayMesh, PayServer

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


def test_a_server_that_is_too_busy_for_reflection_serves_and_reflection_is_retried(new_cluster, stack):
    server = PayServer(stack, "busy", is_busy=True)
    shop = PayMesh(new_cluster, stack, server.entry("pay.Cards"))
    shop.awaits("pay.Cards", "busy")
    assert "pay.Cards/Do" not in shop.methods()
    server.is_busy = False
    wait_for(lambda: "pay.Cards/Do" in shop.methods(), "the schema", interval=0.2)


@pytest.mark.smoke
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
