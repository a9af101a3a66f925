"""Calls without generated stubs: JSON at /rpc, `p2pctl rpc call` and grpcurl."""

import base64
import http.client
import http.server
import json
import math
import random
import struct
from pathlib import Path
from typing import Any

import grpc
import pytest
import yaml
from google.protobuf import json_format

from harness import released
from harness.nodes import Node
from harness.process import run, wait_for
from harness.servers import install_from_conda

from .support.server import serve_grpc

PROTO = """
syntax = "proto3";
package mirror;
import "google/protobuf/any.proto"; import "google/protobuf/duration.proto"; import "google/protobuf/field_mask.proto";
import "google/protobuf/struct.proto"; import "google/protobuf/timestamp.proto";
import "google/protobuf/wrappers.proto";
service Mirror { rpc Echo(Value) returns (Value); rpc Fail(Value) returns (Value); }
enum Colour { NONE = 0; RED = 1; }
message Value {
  repeated double doubles = 1; repeated float floats = 2; int64 signed = 3; uint64 unsigned = 4; int32 small = 5;
  bytes raw_bytes = 6; string text = 7; Colour colour = 8; map<int64, string> names = 9; optional bool flag = 10;
  google.protobuf.Any any = 11; google.protobuf.Duration duration = 12; google.protobuf.Timestamp time = 13;
  google.protobuf.FieldMask mask = 14; google.protobuf.Struct struct = 15; google.protobuf.Value value = 16;
  google.protobuf.DoubleValue wrapped = 17; google.protobuf.UInt64Value wrapped_unsigned = 18;
}
"""
TYPES = "type.googleapis.com/"
FIELDS: dict[str, list[Any]] = {
    "doubles": [[94.52706955539223, 5e-324, 1.7976931348623157e308, -0.0], ["NaN", "Infinity", "-Infinity", "1.5"]],
    "floats": [[0.1, 3.4e38, 1e-45, 16777217], ["NaN", "-Infinity"]],
    "signed": ["-9223372036854775808", 9007199254740993, 1e3, "9223372036854775808", 1.5],
    "unsigned": ["18446744073709551615", -1],
    "small": ["7", 1e2, 2147483648, None],
    "rawBytes": ["+/+/", "-_-_", "YQ", "YQ=="],
    "raw_bytes": ["YWI="],
    "text": ["yes", "off", "1_000", "0o17", "1:30", "2001-01-01", "~", "=", "<<", "1e3", " a\n", "\x85\x9b\u2028😀", 1],
    "colour": ["RED", 1, 7, "BLUE"],
    "names": [{"-1": "no"}],
    "flag": [False, "true"],
    "any": [
        {"@type": f"{TYPES}mirror.Value", "doubles": [0.1], "signed": "1"},
        {"signed": "1", "@type": f"{TYPES}mirror.Value"},
        {"@type": f"{TYPES}google.protobuf.Duration", "value": "1.5s"},
        {"@type": f"{TYPES}google.protobuf.Struct", "value": {"a": 94.52706955539223}},
        {"@type": f"{TYPES}no.Such"},
    ],
    "duration": ["0s", "-0.000000001s", "315576000000s", "1.5", "315576000001s"],
    "time": ["0001-01-01T00:00:00Z", "9999-12-31T23:59:59.999999999Z", "1972-01-01T10:00:20.021+05:30", "1972-01-01"],
    "mask": ["rawBytes,struct.fields", ""],
    "struct": [{"a": [1, None, {"b": True}], "": "x"}],
    "value": [None, 1e300, "NaN", []],
    "wrapped": [0, "-Infinity"],
    "wrappedUnsigned": ["18446744073709551615"],
}


def post(node: Node, body: bytes, headers: dict[str, str] | None = None) -> Any:
    connection = http.client.HTTPSConnection("127.0.0.1", node.port, timeout=20, context=node.cluster.tls)
    connection.request("POST", "/rpc", body, {"content-type": "application/json", **(headers or {})})
    return json.loads(connection.getresponse().read())


def request(method: str, params: object) -> str:
    return json.dumps({"jsonrpc": "2.0", "id": 1, "method": f"mirror.Mirror/{method}", "params": params}, indent=1)


@pytest.fixture
def cluster(new_cluster):
    return new_cluster("entry", rate_limit_enabled=False)


@pytest.fixture
def node(cluster):
    return cluster.start("entry", settings={"listen_socket": f"{cluster.directory}/entry.sock"}).await_ready()


@pytest.fixture
def mirror(cluster, node, monkeypatch, stack):
    """A service that returns its request, or fails with its metadata as a status detail. Returns the requests."""
    Path("mirror.proto").write_text(PROTO)
    released.protoc("-I.", "--python_out=.", "mirror.proto")
    monkeypatch.syspath_prepend(cluster.directory)
    received = []

    def echo(message: bytes, _: Any) -> bytes:
        received.append(message)
        return message

    def fail(_: bytes, context: Any) -> None:
        tenant = dict(context.invocation_metadata())["x-tenant"].encode()
        detail = b"\x0a\x03a/B\x12" + bytes([len(tenant)]) + tenant
        context.set_trailing_metadata([("grpc-status-details-bin", b"\x08\x05\x1a" + bytes([len(detail)]) + detail)])
        context.abort(grpc.StatusCode.NOT_FOUND, "no")

    port = serve_grpc(stack, {"mirror.Mirror/Echo": echo, "mirror.Mirror/Fail": fail})
    cluster.p2pctl(
        "services", "register", f"--proto={cluster.directory}/mirror.proto", f"--upstream=http://127.0.0.1:{port}"
    )
    wait_for(lambda: "result" in post(node, request("Echo", {}).encode()), "the mirror serves")
    return received


def test_json_agrees_with_protobuf_and_yaml_with_pyyaml(node, mirror):
    from mirror_pb2 import Value

    def canonical(message: Any) -> str:
        return str(json_format.MessageToJson(message, sort_keys=True, indent=None))

    def reference(params: object) -> str:
        try:
            return canonical(json_format.Parse(json.dumps(params), Value()))
        except json_format.ParseError:
            return "refused"

    numbers = random.Random(1)
    samples = [{field: value} for field, values in FIELDS.items() for value in values]
    samples.append({"doubles": list(filter(math.isfinite, struct.unpack("500d", numbers.randbytes(4000))))})
    samples.append({"floats": [numbers.uniform(-1, 1) * 10 ** numbers.randint(-30, 30) for _ in range(500)]})
    differences = []
    for params in samples:
        response = post(node, request("Echo", params).encode())
        actual = ["refused"] * 2
        if "result" in response:
            actual = [canonical(Value.FromString(mirror[-1])), reference(response["result"])]
        if actual != [reference(params)] * 2:
            differences.append(f"{str(params)[:200]}: expected {reference(params)[:200]}, got {str(actual)[:400]}")
    assert differences == [], "differences from json_format"
    texts = json.dumps({"value": {text: text for text in FIELDS["text"][:-1]}, "doubles": [1e300, 1e-7, 0.1]})
    printed = [node.cluster.p2pctl("rpc", "call", "mirror.Mirror/Echo", texts, "-o", form) for form in ("yaml", "json")]
    assert yaml.safe_load(printed[0]) == json.loads(printed[1]), "-o yaml"
    assert [text for text in printed if "\x9b" in text] == [], "terminal controls"


def test_bodies_and_tokens_are_read_as_editors_save_them(node, mirror):
    body = request("Echo", {"text": "süd"}).replace("\n", "\r\n")
    for encoding in "utf-8", "utf-8-sig", "utf-16":
        assert post(node, body.encode(encoding))["result"]["text"] == "süd", encoding
    details = post(node, request("Fail", {}).encode(), {"x-tenant": "north"})["error"]["data"]["details"]
    assert details == [{"type": "a/B", "value": base64.b64encode(b"north").decode()}], "status details"
    token = node.cluster.p2pctl("token", "issue", "--subject", "ci", "--scope", "p2p.v1.ClusterService/*")
    saved = Path(node.cluster.directory, "token")
    saved.write_text(f"Bearer {token}\r\n", encoding="utf-16")
    assert "entry" in node.cluster.p2pctl(f"--token=@{saved}", "cluster", "nodes"), "a token as it is saved"


@pytest.mark.smoke
def test_grpcurl_lists_and_calls_over_tls_and_the_socket(node, mirror):
    install_from_conda("grpcurl", "grpcurl")
    cluster = node.cluster
    tls = ["-cacert", cluster.certificate("ca"), "-cert", cluster.certificate("admin"), "-key", cluster.key("admin")]
    for target in [*tls, node.address], ["-plaintext", f"unix://{cluster.directory}/entry.sock"]:
        assert "mirror.Mirror" in run("grpcurl", *target, "list").split(), f"list at {target[-1]}"
        response = run("grpcurl", "-d", '{"text": "tea"}', *target, "mirror.Mirror/Echo")
        assert json.loads(response) == {"text": "tea"}, f"a call at {target[-1]}"
