"""Checks what operators save and type against programs that others wrote.

json         JSON calls agree with protobuf's json_format, in both directions; -o yaml reads back with PyYAML
rpc          /rpc takes a body as editors save it, and carries metadata and status details to and from grpcio
first steps  generate_certs.sh, a coordinator with its files in the working directory and worker.yaml, in either order
company CA   an intermediate by openssl issues, joins and signs tokens; curl trusts only the root
TLS          the versions, ciphers and protocols that openssl can negotiate; curl with a client certificate
grpcurl      lists and calls by reflection, over TLS and over the node's socket
open files   more idle connections than the hard limit allows
traces       a collector that requires a client certificate, and asks for a pause
"""

import base64
import http.client
import http.server
import json
import math
import os
import random
import shutil
import ssl
import struct
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

import grpc
import pytest
import yaml
from google.protobuf import json_format

from harness import released
from harness.nodes import Cluster, Node
from harness.process import ROOT, Process, free_ports, run, wait_for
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
    return new_cluster("entry", "traced", "limited", rate_limit_enabled=False)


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
        found = ["refused"] * 2
        if "result" in response:
            found = [canonical(Value.FromString(mirror[-1])), reference(response["result"])]
        if found != [reference(params)] * 2:
            differences.append(f"{str(params)[:200]}: expected {reference(params)[:200]}, got {str(found)[:400]}")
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


def start(cluster: Cluster, folder: Path, config: str, *settings: str) -> tuple[Process, str]:
    """Starts a node in `folder`, and returns it with its address."""
    port = free_ports(1)[0]
    flags = [f"--set={setting}" for setting in (f"port={port}", "bind_address=127.0.0.1", *settings)]
    node = cluster.run(f"node-{port}", ["env", "-C", folder, "p2p-node", "--config", config, *flags])
    node.await_output("listening")
    return node, f"127.0.0.1:{port}"


def as_admin(folder: Path, address: str, *arguments: str) -> str:
    identity = ["--ca=certs/ca_cert.pem", "--cert=certs/admin_cert.pem", "--key=certs/admin_key.pem"]
    return run("p2pctl", "--endpoint", address, *identity, *arguments, cwd=folder)


@pytest.mark.parametrize("script_first", [True, False])
@pytest.mark.parametrize("generate", ["bash scripts/generate_certs.sh", "p2pctl certs generate"])
def test_the_first_steps_form_a_cluster_in_either_order(cluster, generate, script_first):
    folder = Path(cluster.directory, "clone")
    shutil.copytree(Path(ROOT, "config"), folder / "config")
    (folder / "scripts").mkdir()
    # It is run through bash: a child of another thread may still hold the copy open, which fails an exec with ETXTBSY.
    shutil.copy(Path(ROOT, "scripts/generate_certs.sh"), folder / "scripts")
    (folder / "coordinator.yaml").write_text(
        "node_id: coordinator-1\ncoordinator_mode: true\nstate_directory: data/coordinator\n"
        "ssl_cert_file: coordinator_cert.pem\nssl_key_file: coordinator_key.pem\n"
    )
    if script_first:
        run(*generate.split(), cwd=folder)
    _, seed = start(cluster, folder, "coordinator.yaml")
    if not script_first:
        run(*generate.split(), cwd=folder)
    _, worker = start(cluster, folder, "config/worker.yaml", f"coordinator_addresses=[{seed}]")
    nodes = ["p2pctl", "--context=p2p-core", f"--endpoint={worker}", "cluster", "nodes"]
    wait_for(lambda: "coordinator-1" in run(*nodes), "one cluster", pause=0.2)
    assert len(list(folder.rglob("ca_key.pem"))) == 1


def test_generate_replaces_only_its_own_copy_of_the_worker(cluster):
    folder = Path(cluster.directory, "clone")
    folder.mkdir()
    generate = ["p2pctl", "certs", "generate"]
    key = folder / "certs/worker_key.pem"
    run(*generate, "--out=.", cwd=folder)
    for _ in range(2):
        run(*generate, "--force", cwd=folder)
        assert key.read_text() == (folder / key.name).read_text()
        assert key.stat().st_mode & 0o777 == 0o600
    other = subprocess.run([*generate, "--out=.", "--force", "--cluster-id=other"], cwd=folder, capture_output=True)
    assert b"Leave out --cluster-id" in other.stderr
    shutil.copy(cluster.certificate("ca"), folder / "certs")
    foreign = key.read_text()
    said = subprocess.run([*generate, "--force"], cwd=folder, capture_output=True, text=True, check=True).stderr
    assert "another ca_cert.pem" in said
    assert key.read_text() == foreign


def test_an_intermediate_of_openssl_enrols_renews_and_signs_tokens(cluster):
    folder = Path(cluster.directory, "company")
    (folder / "certs").mkdir(parents=True)
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -addext keyUsage=keyCertSign -subj"
    root = f"{new} /DC=com/DC=example/CN=Root -keyout root.key -out root.pem"
    issuer = (
        f"{new} /DC=com/DC=example/CN=P2P -keyout certs/ca_key.pem -out certs/ca_cert.pem -CA root.pem -CAkey root.key"
    )
    run("sh", "-c", f"({root} && {issuer} && p2pctl certs generate --days 7) 2>&1", cwd=folder)
    _, seed = start(cluster, folder, f"{ROOT}/config/coordinator.yaml", "enrolled_certificate_ttl=10s")
    (folder / "token").write_text(as_admin(folder, seed, "cluster", "join-token", "create", "--node=new"))
    (folder / "new.yaml").write_text("node_id: new\njoin_token_file: token\nssl_cert_file: new/cert.pem\n")
    _, joined = start(cluster, folder, "new.yaml", "ssl_key_file=new/key.pem")
    first = (folder / "new/cert.pem").read_text()
    wait_for(lambda: (folder / "new/cert.pem").read_text() != first, "a renewal", 30, 0.2)
    token = as_admin(folder, seed, "token", "issue", "--subject", "curl", "--scope", "p2p.v1.ClusterService/*")
    for address in seed, joined:
        curl = [
            "curl",
            "-sS",
            "--fail",
            "--noproxy",
            "*",
            "--cacert",
            "root.pem",
            "-H",
            f"authorization: Bearer {token}",
        ]
        nodes = json.loads(run(*curl, f"https://{address}/cluster/nodes", cwd=folder))
        assert len(nodes["items"]) == 2, "members"


def test_openssl_and_curl_negotiate_only_sound_tls(node):
    cluster = node.cluster
    ca = cluster.certificate("ca")
    client = ["openssl", "s_client", "-connect", node.address, "-CAfile", ca, "-verify_return_error"]
    for options, wanted in {
        "-tls1_2": "New, TLSv1.2",
        "-tls1_3": "New, TLSv1.3",
        # At a higher security level, openssl itself would refuse. This text is for an alert that it receives.
        "-tls1_1 -cipher DEFAULT@SECLEVEL=0": "SSL alert number",
        "-tls1_2 -cipher ECDHE-ECDSA-AES128-SHA": "alert handshake failure",
        "-alpn h2,http/1.1": "ALPN protocol: h2",
        "-alpn http/1.1": "ALPN protocol: http/1.1",
        "-verify_hostname localhost": "Verified peername: localhost",
    }.items():
        done = subprocess.run([*client, *options.split()], input=b"", capture_output=True, timeout=30)
        assert wanted.encode() in done.stdout + done.stderr, f"openssl s_client {options} prints {wanted!r}"
    curl = ["curl", "-sS", "--noproxy", "*", "--cacert", ca, "-o", os.devnull, "-w", "%{http_code} %{http_version}"]
    admin = ["--cert", cluster.certificate("admin"), "--key", cluster.key("admin")]
    for version in "1.1", "2":
        command = [*curl, f"--http{version}", f"https://{node.address}/cluster/nodes"]
        assert run(*command) == f"401 {version}", "curl without a certificate"
        assert run(*command, *admin) == f"200 {version}", "curl as the admin"


def test_grpcurl_lists_and_calls_over_tls_and_the_socket(node, mirror):
    install_from_conda("grpcurl", "grpcurl")
    cluster = node.cluster
    tls = ["-cacert", cluster.certificate("ca"), "-cert", cluster.certificate("admin"), "-key", cluster.key("admin")]
    for target in [*tls, node.address], ["-plaintext", f"unix://{cluster.directory}/entry.sock"]:
        assert "mirror.Mirror" in run("grpcurl", *target, "list").split(), f"list at {target[-1]}"
        response = run("grpcurl", "-d", '{"text": "tea"}', *target, "mirror.Mirror/Echo")
        assert json.loads(response) == {"text": "tea"}, f"a call at {target[-1]}"


def test_idle_connections_do_not_use_up_open_files(cluster):
    node = cluster.start("limited", joins=False, before=["prlimit", "--nofile=64:256"]).await_ready()
    assert node.metric("process_max_fds") == 256, "the soft limit"
    anonymous = ssl.create_default_context(cafile=cluster.certificate("ca"))
    idle = [http.client.HTTPSConnection("127.0.0.1", node.port, timeout=10, context=anonymous) for _ in range(300)]
    for connection in idle:
        connection.request("GET", "/livez")
        assert connection.getresponse().read() == b'{"status":"alive"}', "a request beside many idle connections"


def test_traces_reach_a_collector_that_wants_a_certificate_and_a_pause(cluster):
    arrivals: list[float] = []

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            arrivals.append(time.monotonic())
            self.send_response(429 if len(arrivals) == 1 else 200)
            self.send_header("Retry-After", "3")
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=cluster.certificate("ca"))
    tls.verify_mode = ssl.CERT_REQUIRED
    tls.load_cert_chain(cluster.certificate("entry"), cluster.key("entry"))
    server = http.server.HTTPServer(("127.0.0.1", 0), Collector)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    variables = {
        "ENDPOINT": f"https://localhost:{server.server_port}",
        "CERTIFICATE": cluster.certificate("ca"),
        "CLIENT_CERTIFICATE": cluster.certificate("admin"),
        "CLIENT_KEY": cluster.key("admin"),
    }
    node = cluster.start("traced", before=["env", *(f"OTEL_EXPORTER_OTLP_{k}={v}" for k, v in variables.items())])
    node.await_ready()
    node.states()
    wait_for(lambda: node.metric("p2p_trace_spans_total", '{result="exported"}'), "spans are exported", 30, 0.5)
    assert arrivals[1] - arrivals[0] >= 3, "Retry-After is honoured"
