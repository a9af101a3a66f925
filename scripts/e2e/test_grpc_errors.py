"""What a gRPC client learns from a failed call."""

import json
import socket
import threading
from contextlib import suppress
from pathlib import Path

import grpc
import pytest
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from .support.server import serve_grpc

PROTO = """\
syntax = "proto3";
package shop;
message Order {}
service Orders {
  rpc Place(Order) returns (Order) { option idempotency_level = IDEMPOTENT; }
}
"""


def field(number, content):
    return bytes([number << 3 | 2, len(content)]) + content


def register(pair, port):
    Path("orders.proto").write_text(PROTO)
    proto = Path("orders.proto").resolve()
    pair.services("register", f"--proto={proto}", f"--upstream=http://127.0.0.1:{port}", "--health=none")
    pair.awaits("shop.Orders", "serving")


@pytest.mark.smoke
def test_call_and_broadcast_print_the_details_of_an_error(pair, stack):
    def place(_, context):
        bad_request = field(1, field(1, b"sku") + field(2, b"unknown\x1b[0m"))
        detail = field(1, b"type.googleapis.com/google.rpc.BadRequest") + field(2, bad_request)
        context.set_trailing_metadata([("grpc-status-details-bin", b"\x08\x03" + field(3, detail))])
        context.abort(grpc.StatusCode.INVALID_ARGUMENT, "invalid order")

    register(pair, serve_grpc(stack, {"shop.Orders/Place": place}))
    plain = pair.cluster.attempt("rpc", "call", "shop.Orders/Place")
    assert plain.returncode == 67 and '"field": "sku"' in plain.stderr and "\x1b" not in plain.stderr
    called = json.loads(pair.cluster.attempt("rpc", "call", "shop.Orders/Place", "-o", "json").stderr)
    broadcast = json.loads(pair.cluster.attempt("rpc", "broadcast", "shop.Orders/Place", "-o", "json").stdout)
    for error in called, broadcast["error"]:
        (detail,) = error["details"]
        assert detail["@type"] == "type.googleapis.com/google.rpc.BadRequest"
        assert detail["fieldViolations"][0]["description"] == "unknown\x1b[0m"


def test_reflection_describes_the_standard_details(pair):
    files = (Path(f"certs/{name}.pem").read_bytes() for name in ("ca_cert", "admin_key", "admin_cert"))
    requests = [
        reflection_pb2.ServerReflectionRequest(file_containing_symbol="google.rpc.ErrorInfo"),
        reflection_pb2.ServerReflectionRequest(file_containing_symbol="google.rpc.BadRequest"),
        reflection_pb2.ServerReflectionRequest(file_by_filename="google/rpc/status.proto"),
    ]
    with grpc.secure_channel(pair.entry.address, grpc.ssl_channel_credentials(*files)) as channel:
        responses = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(iter(requests), timeout=20)
        assert [response.WhichOneof("message_response") for response in responses] == ["file_descriptor_response"] * 3


def test_a_client_without_tls_gets_an_explanation(pair):
    with grpc.insecure_channel(pair.entry.address) as channel:
        for _ in range(3):
            with pytest.raises(grpc.RpcError) as failed:
                channel.unary_unary("/p2p.v1.SystemService/Echo")(b"", timeout=20)
            assert failed.value.code() == grpc.StatusCode.UNAVAILABLE and "speaks TLS" in failed.value.details()
    ended = pair.cluster.attempt("cluster", "nodes", at=f"http://{pair.entry.address}")
    assert ended.returncode == 5 and "omit http://" in ended.stderr


class Forwarder:
    """Passes connections on to a port, and cuts them on request."""

    def __init__(self, stack, target):
        self.server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.port = self.server.getsockname()[1]
        self.clients = []
        threading.Thread(target=self.accept, args=(target,), daemon=True).start()

    def accept(self, target):
        with suppress(OSError):
            while True:
                client = self.server.accept()[0]
                self.clients.append(client)
                server = socket.create_connection(("127.0.0.1", target))
                for ends in (client, server), (server, client):
                    threading.Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, source, sink):
        with suppress(OSError):
            while data := source.recv(65536):
                sink.sendall(data)

    def cut(self):
        while self.clients:
            self.clients.pop().shutdown(socket.SHUT_RDWR)


def test_a_broadcast_repeats_no_call_that_its_route_forbids_to_repeat(pair, stack):
    runs = []

    def place(*_):
        runs.append(1)
        if len(runs) == 1:
            forwarder.cut()
        return b""

    forwarder = Forwarder(stack, serve_grpc(stack, {"shop.Orders/Place": place}))
    register(pair, forwarder.port)
    pair.cluster.apply('routes: [{methods: ["shop.Orders/*"], idempotent: false}]\n')
    assert pair.cluster.attempt("rpc", "broadcast", "shop.Orders/Place").returncode == 1
    assert len(runs) == 1
