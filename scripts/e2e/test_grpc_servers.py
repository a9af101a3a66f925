"""Puts servers that others wrote behind one node, with one command each, and calls them through another.

etcd       driven by etcdctl; a watch survives restarts of etcd and of both nodes
grpcio     Python's server, with and without reflection and gzip
grpc-js    Node.js's server, likewise
"""

import itertools
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from harness import released
from harness.process import ROOT, Process, free_ports, run
from harness.servers import GRPC_JS, TOOLS, install_etcd, install_from_npm

from .support.node_pair import Pair

LIB = Path(ROOT, "scripts/lib")
SAMPLES = Path(ROOT, "scripts/samples")


def test_a_watch_of_etcd_sees_each_change_once_across_all_restarts(pair):
    install_etcd()
    cluster = pair.cluster
    url, peer_url = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    urls = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peer_url}"]
    direct = ["etcdctl", f"--endpoints={url}", "--command-timeout=30s", "--dial-timeout=30s"]
    identity = [f"--cert={cluster.certificate('admin')}", f"--key={cluster.key('admin')}"]
    routed = [
        "etcdctl",
        f"--endpoints=https://{pair.entry.address}",
        f"--cacert={cluster.certificate('ca')}",
        *identity,
    ]

    def start_etcd() -> Process:
        etcd: Process = cluster.run("etcd", ["etcd", f"--data-dir={cluster.directory}/etcd", *urls])
        run(*direct, "get", "ready")
        return etcd

    etcd = start_etcd()
    pair.services("register", "etcdserverpb.*", "--upstream", url)
    pair.awaits("etcdserverpb.*", "serving")
    assert run(*routed, "put", "tea", "green") == "OK", "put"
    assert run(*routed, "get", "tea", "--print-value-only") == "green", "get"
    lease = run(*routed, "lease", "grant", "60").split()[1]
    assert "keepalived" in run(*routed, "lease", "keep-alive", "--once", lease), "lease keep-alive"
    assert "started" in run(*routed, "member", "list"), "member list"
    run(*routed, "snapshot", "save", Path(cluster.directory, "snapshot.db"))

    watch = cluster.run("watch", [*routed, "watch", "--rev=1", "tea"])
    values = ["green"]

    def await_watched(value: str) -> None:
        # Put directly, so that it may happen while the watch is cut off.
        run(*direct, "put", "tea", value)
        values.append(value)
        watch.await_output(value, timeout=60)

    await_watched("at-first")
    for how in signal.SIGTERM, signal.SIGKILL:
        etcd.stop(how)
        etcd = start_etcd()
        await_watched(f"after-{how.name}-of-etcd")
        pair.provider = pair.restart(pair.provider, how)
        await_watched(f"after-{how.name}-of-its-node")
        pair.entry = pair.restart(pair.entry, how)
        await_watched(f"after-{how.name}-of-the-entry-node")
    lines = Path(watch.log).read_text().splitlines()
    assert [value for key, value in itertools.pairwise(lines) if key == "tea"] == values, "each change, once"
    watch.stop()
    etcd.stop()


def call_with_stubs(pair: Pair) -> None:
    import stock_pb2_grpc
    from stock_pb2 import Item

    cluster = pair.cluster
    token = cluster.p2pctl("token", "issue", "--subject", "shopper", "--scope", "shop.*")
    metadata = [("p2p-authorization", f"Bearer {token}"), ("authorization", "Bearer key-of-the-service")]
    tls = grpc.ssl_channel_credentials(Path(cluster.certificate("ca")).read_bytes())
    with grpc.secure_channel(
        pair.entry.address, tls, [("grpc.enable_http_proxy", 0)], grpc.Compression.Gzip
    ) as channel:
        stub, item = stock_pb2_grpc.StockStub(channel), Item(name="tea" * 200, amount=3)
        options: dict[str, Any] = {"timeout": 10, "metadata": metadata}
        level = stub.Get(item, **options)
        assert (level.name, level.caller) == (item.name, "Bearer key-of-the-service"), "Get"
        assert [level.amount for level in stub.Watch(item, **options)] == [0, 1, 2], "Watch"
        assert stub.Count(iter([item, item]), **options).amount == 6, "Count"
        assert [level.amount for level in stub.Trade(iter([item, item]), **options)] == [4, 4], "Trade"
        failed = stub.Get.future(Item(), **options)
        assert (failed.code().name, failed.details()) == ("INVALID_ARGUMENT", "which item?"), "an error"


def call_with_json(pair: Pair) -> None:
    # Long enough to be compressed.
    name = "tea" * 200
    request = json.dumps({"name": name})
    assert json.loads(pair.cluster.p2pctl("rpc", "call", "shop.Stock/Get", request))["name"] == name, "rpc call"
    generic = json.dumps({"method": "shop.Stock/Get", "json": request})
    response = json.loads(pair.cluster.p2pctl("rpc", "call", "p2p.v1.RpcService/Call", generic))
    assert json.loads(response["json"])["name"] == name, "a generic call"


def call_with_reflection(pair: Pair) -> None:
    """The entry node responds to grpcio's reflection and health clients for a service of another node."""

    cluster = pair.cluster
    files = cluster.certificate("ca"), cluster.key("admin"), cluster.certificate("admin")
    tls = grpc.ssl_channel_credentials(*(Path(file).read_bytes() for file in files))
    with grpc.secure_channel(pair.entry.address, tls, [("grpc.enable_http_proxy", 0)]) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        pool = DescriptorPool(database)
        for service, name, field in ("shop.Stock", "Get", "name"), ("p2p.v1.SystemService", "Echo", "message"):
            assert service in database.get_services(), f"reflection lists {service}"
            method = pool.FindServiceByName(service).FindMethodByName(name)
            request = GetMessageClass(method.input_type)(**{field: "tea"})
            call = channel.unary_unary(f"/{service}/{name}", None, GetMessageClass(method.output_type).FromString)
            assert getattr(call(request.SerializeToString(), timeout=10), field) == "tea", f"{name} by reflection"
        health = HealthStub(channel)
        for service in "", "shop.Stock":
            request = HealthCheckRequest(service=service)
            assert health.Check(request, timeout=10).status == HealthCheckResponse.SERVING, f"Check of {service!r}"
            assert next(health.Watch(request, timeout=10)).status == HealthCheckResponse.SERVING, (
                f"Watch of {service!r}"
            )
        unknown = health.Check.future(HealthCheckRequest(service="no.Such"), timeout=10)
        assert unknown.code().name == "NOT_FOUND", "Check of an unknown service"


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["grpcio", "grpc-js"])
def test_a_stock_server_works_with_and_without_reflection_and_gzip(pair, name, monkeypatch):
    released.protoc(f"-I{LIB}", "--python_out=.", "--grpc_python_out=.", "stock.proto")
    monkeypatch.syspath_prepend(pair.cluster.directory)
    os.environ["PYTHONPATH"] = pair.cluster.directory
    command = [sys.executable, SAMPLES / "stock_server.py"]
    if name == "grpc-js":
        install_from_npm(TOOLS / "npm", GRPC_JS)
        command = ["node", SAMPLES / "stock_server.cjs"]
    for features in [], ["gzip"], ["reflection"], ["reflection", "gzip"]:
        port = free_ports(1)[0]
        server = pair.cluster.run(f"{name}-{port}", [*command, str(port), *features]).await_output("ready")
        upstream = [f"--upstream=http://127.0.0.1:{port}", "--health-interval=200ms"]
        pair.services("register", *([] if "reflection" in features else ["shop.Stock"]), *upstream, "--yes")
        pair.awaits("shop.Stock", "serving")
        call_with_stubs(pair)
        if "reflection" not in features:
            pair.services("deregister", "shop.Stock", "--yes")
            pair.awaits("shop.Stock", None)
            pair.services("register", f"--proto={LIB}/stock.proto", *upstream)
            pair.awaits("shop.Stock", "serving")
        call_with_json(pair)
        call_with_reflection(pair)
        server.child.send_signal(signal.SIGUSR1)
        pair.awaits("shop.Stock", "not_serving")
        server.stop(signal.SIGKILL)
