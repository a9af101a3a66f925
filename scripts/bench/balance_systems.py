"""grpcio servers, and three ways to balance calls over them."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from harness.nodes import Cluster
from harness.process import free_ports, wait_for

SCHEMA = """syntax = "proto3";
package bench;
message Data {}
service Work {
  rpc Ping(Data) returns (Data);
  rpc Put(Data) returns (Data);
  rpc Get(Data) returns (Data) { option idempotency_level = NO_SIDE_EFFECTS; }
  rpc Watch(Data) returns (stream Data);
}
"""
OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
HAPROXY = """defaults
  mode http
  timeout connect 1s
  timeout client 1m
  timeout server 1m
listen work
  bind 127.0.0.1:{port} proto h2
  balance leastconn
"""


class Server:
    """Runs on `host`, and responds with its `number`. The host `entry` is the client's."""

    def __init__(self, number: int, host: str, workers: int, seconds: float) -> None:
        self.name, self.host, self.seconds = str(number).encode(), host, seconds
        self.failure: Any = None
        self.executions: list[float] = []
        unary = grpc.unary_unary_rpc_method_handler(self.work)
        methods = {"Put": unary, "Get": unary, "Watch": grpc.unary_stream_rpc_method_handler(self.watch)}
        methods["Ping"] = grpc.unary_unary_rpc_method_handler(lambda *_: b"")
        # The health check takes a worker, as that of grpcio-health-checking does.
        health = {"Check": grpc.unary_unary_rpc_method_handler(lambda *_: b"\x08\x01")}
        services = {"bench.Work": methods, "grpc.health.v1.Health": health}
        handlers = [grpc.method_handlers_generic_handler(*service) for service in services.items()]
        self.server = grpc.server(ThreadPoolExecutor(workers), handlers)
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.start()

    def work(self, _request: bytes, context: Any) -> bytes:
        if self.failure:
            context.abort(self.failure, "no database")
        self.executions.append(time.monotonic())
        time.sleep(self.seconds)
        return self.name

    def watch(self, _request: bytes, context: Any) -> Iterator[bytes]:
        ended = threading.Event()
        context.add_callback(ended.set)
        yield self.name
        ended.wait(60)


def responds(channel: Any, host: str | None = None) -> bool:
    try:
        metadata = [("p2p-target-node", host)] if host else []
        channel.unary_unary("/bench.Work/Ping")(b"", timeout=1, metadata=metadata)
    except grpc.RpcError:
        return False
    return True


def nodes(cluster: Cluster, servers: list[Server], stack: ExitStack) -> Any:
    hosts = dict.fromkeys(["entry", *(server.host for server in servers)])
    started = {host: cluster.start(host).await_ready() for host in hosts}
    schema = Path(cluster.directory, "work.proto")
    schema.write_text(SCHEMA)
    for server in servers:
        flags = [f"--upstream=http://{server.address}", f"--proto={schema}", f"--instance=i{server.name.decode()}"]
        cluster.p2pctl("services", "register", "bench.Work", *flags, at=started[server.host].address)
    files = cluster.certificate("ca"), cluster.key("admin"), cluster.certificate("admin")
    tls = grpc.ssl_channel_credentials(*(Path(file).read_bytes() for file in files))
    options = [*OPTIONS, ("grpc.ssl_target_name_override", "localhost")]
    channel = stack.enter_context(grpc.secure_channel(started["entry"].address, tls, options))
    for server in servers:
        wait_for(partial(responds, channel, server.host), f"{server.host} provides the service")
    return channel


def round_robin(_cluster: Cluster, servers: list[Server], stack: ExitStack) -> Any:
    target = "ipv4:" + ",".join(server.address for server in servers)
    return stack.enter_context(grpc.insecure_channel(target, [*OPTIONS, ("grpc.lb_policy_name", "round_robin")]))


def leastconn(cluster: Cluster, servers: list[Server], stack: ExitStack) -> Any:
    port, config = free_ports(1)[0], Path(cluster.directory, "haproxy.cfg")
    lines = [f"  server s{server.name.decode()} {server.address} proto h2\n" for server in servers]
    config.write_text(HAPROXY.format(port=port) + "".join(lines))
    cluster.run("haproxy", ["haproxy", "-f", str(config)])
    return stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{port}", OPTIONS))


SYSTEMS: dict[str, Callable[[Cluster, list[Server], ExitStack], Any]] = {
    "nodes": nodes,
    "grpcio `round_robin`": round_robin,
    "haproxy `leastconn`": leastconn,
}
