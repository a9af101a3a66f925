"""gRPC servers for pay.Cards and pay.Refunds whose reflection and health a test can break, and their mesh."""

import json
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import grpc
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_health.v1 import health, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from harness.nodes import Cluster
from harness.process import free_ports, wait_for

from .mesh import Mesh

SERVICES = ["pay.Cards", "pay.Refunds"]


class PayServer(reflection_pb2_grpc.ServerReflectionServicer):  # type: ignore[misc]
    """Responds with its name. Its reflection cannot deliver the imports of the `broken` services."""

    def __init__(
        self, stack: ExitStack, name: str, port: int | None = None, broken: Sequence[str] = (), is_busy: bool = False
    ) -> None:
        self.broken = broken
        self.is_busy = is_busy
        self.port = port or free_ports(1)[0]
        self.health = health.HealthServicer()
        self.server = grpc.server(ThreadPoolExecutor(8))
        do = grpc.unary_unary_rpc_method_handler(lambda *_: name.encode())
        self.server.add_generic_rpc_handlers(
            [grpc.method_handlers_generic_handler(service, {"Do": do}) for service in SERVICES]
        )
        health_pb2_grpc.add_HealthServicer_to_server(self.health, self.server)
        reflection_pb2_grpc.add_ServerReflectionServicer_to_server(self, self.server)
        self.server.add_insecure_port(f"127.0.0.1:{self.port}")
        self.server.start()
        stack.callback(self.server.stop, 0)

    def entry(self, name: str) -> list[dict[str, str]]:
        return [{"name": name, "upstream": f"http://127.0.0.1:{self.port}", "health_interval": "200ms"}]

    def ServerReflectionInfo(self, requests: Iterator[Any], context: Any) -> Iterator[Any]:
        for request in requests:
            if self.is_busy:
                context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "no worker is free")
            yield reflection_pb2.ServerReflectionResponse(**self.reflect(request))

    def reflect(self, request: Any) -> dict[str, Any]:
        if request.HasField("list_services"):
            return {"list_services_response": {"service": [{"name": service} for service in SERVICES]}}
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

    def __init__(self, new_cluster: Callable[..., Cluster], stack: ExitStack, *providers: list[dict[str, str]]) -> None:
        names = [f"w{number}" for number in range(len(providers))]
        super().__init__(new_cluster("entry", *names))
        self.stack = stack
        [self.port] = free_ports(1)
        self.start_managed(stack, "entry", {"listeners": [{"listen": self.port, "workload": "app"}]})
        self.cluster.apply('workloads: {app: {nodes: ["*"]}}\naccess: [{methods: ["*"], allow: ["workload:app"]}]')
        for name, services in zip(names, providers, strict=True):
            self.start(name, {"services": services})
        self.channel = self.connect()

    def connect(self, **config: object) -> Any:
        settings = {"enable_http_proxy": 0, "use_local_subchannel_pool": 1, "service_config": json.dumps(config)}
        options = [(f"grpc.{name}", value) for name, value in settings.items()]
        return self.stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{self.port}", options))

    def responders(self, service: str) -> set[str]:
        calls = [self.channel.unary_unary(f"/{service}/Do").future(b"", timeout=30) for _ in range(20)]
        return {call.code().name if call.exception() else call.result().decode() for call in calls}

    def awaits(self, service: str, *names: str) -> None:
        wait_for(lambda: self.responders(service) == set(names), f"{service} is served by {names}", interval=0.1)

    def methods(self) -> str:
        return self.cluster.p2pctl("rpc", "list")
