"""The two paths to the same grpcio servers, each over links that can be slow.

client --direct-- server
client --client-- entry --peer-- provider --upstream-- server
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from harness.nodes import Cluster, Node
from harness.process import free_ports, wait_for
from parity_call import Call, Metadata, Plan, handlers
from parity_link import Link

HOPS = ["client", "peer", "upstream"]
# grpcio's receive windows grow to megabytes. These stay small, so that a paused reader soon backs up into the nodes.
SMALL_WINDOWS = [("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 4096)]
SCHEMA = """syntax = "proto3";
package %s;
message Data {}
service Typed {
  rpc Get(Data) returns (Data);
  rpc Watch(Data) returns (stream Data);
  rpc Upload(stream Data) returns (Data);
  rpc Chat(stream Data) returns (stream Data);
  rpc Echo(stream Data) returns (stream Data);
}
"""


@dataclass(frozen=True)
class Setup:
    # Where the path through nodes has its delay and stalls.
    hop: str = "peer"
    round_trip_ms: int = 0
    token: bool = False
    schema: bool = True
    small_windows: bool = False
    # Whether a direct connection is encrypted, as the path through nodes always is.
    direct_tls: bool = False


@dataclass
class Client:
    channel: Any
    service: str
    credentials: Metadata
    link: Link

    def start(self, plan: Plan) -> Call:
        return Call(self.channel, self.service, self.credentials, plan)

    def status(self, plan: Plan) -> str:
        """Makes a whole call."""
        call = self.start(plan)
        call.read()
        return f"{call.rpc.code().name} {call.rpc.details() or ''}".strip()


class Testbed(ExitStack):
    """If `relayed`, the provider is outbound-only, and the peer hop leads through a third node.

    The round trip of `lasting` holds from the start, and only its hop has a forwarder, so that both paths pay for one.
    Otherwise the nodes see a route that changes with each client.
    """

    def __init__(self, binaries: Path, relayed: bool = False, lasting: Setup | None = None) -> None:
        super().__init__()
        self.links = {name: Link() for name in ["direct", *HOPS]}
        self.nodes: dict[str, Node] = {}
        self.endpoints: dict[str, str] = {}
        self.relayed = relayed
        self.lasting = lasting
        if lasting:
            self.links[lasting.hop].round_trip = self.round_trip(lasting, direct=False)
        with ExitStack() as stack:
            self.cluster = stack.enter_context(Cluster(binaries, ["entry", "relay", "provider"]))
            self.start_node("entry", {"relay_enabled": False} if relayed else {})
            if relayed:
                self.start_node("relay", {})
            self.start_node("provider", {"outbound_only": True, "advertise_addresses": []} if relayed else {})
            self.entry = self.forward("client", self.nodes["entry"].port)
            self.token = self.cluster.p2pctl("token", "issue", "--subject=parity", "--scope=stock.*", "--scope=small.*")
            for package, options in ("stock", []), ("small", SMALL_WINDOWS):
                stack.callback(self.start_server(package, options).stop, 0)
            for schema, small in (True, True), (True, False), (False, True), (False, False):
                with self.client(Setup(schema=schema, small_windows=small), direct=False) as client:
                    wait_for(
                        partial(lambda client: client.status(Plan(timeout=5)) == "OK", client),
                        f"{client.service} works",
                    )
            self.push(stack.pop_all())

    def forward(self, hop: str, port: int) -> str:
        return f"127.0.0.1:{port}" if self.lasting and self.lasting.hop != hop else self.links[hop].forward(port)

    def start_node(self, name: str, settings: dict[str, Any]) -> None:
        port = free_ports(1)[0]
        self.endpoints[name] = self.forward("peer", port)
        addresses = {
            "advertise_addresses": [self.endpoints[name]],
            "coordinator_addresses": [self.endpoints["entry"]] if self.nodes else [],
        }
        self.nodes[name] = self.cluster.start(name, port=port, settings=addresses | settings).await_ready()

    def start_server(self, package: str, options: list[tuple[str, int]]) -> Any:
        services = [handlers(f"{package}.{name}") for name in ("Typed", "Untyped")]
        # Each call in flight takes a thread.
        server = grpc.server(ThreadPoolExecutor(20_000), services, options=options)
        port = server.add_insecure_port("127.0.0.1:0")
        pair = tuple(Path(file).read_bytes() for file in (self.cluster.key("entry"), self.cluster.certificate("entry")))
        tls_port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
        server.start()
        self.endpoints[f"{package} with TLS"] = self.links["direct"].forward(tls_port)
        self.endpoints[package] = self.links["direct"].forward(port)
        upstream = f"--upstream=http://{self.forward('upstream', port)}"
        schema = Path(self.cluster.directory, f"{package}.proto")
        schema.write_text(SCHEMA % package)
        for arguments in [f"{package}.Typed", f"--proto={schema}"], [f"{package}.Untyped"]:
            self.cluster.p2pctl("services", "register", upstream, *arguments, at=self.nodes["provider"].address)
        return server

    def round_trip(self, setup: Setup, direct: bool) -> float:
        """A relayed call crosses the peer link twice."""
        return setup.round_trip_ms / 1000 / (2 if self.relayed and setup.hop == "peer" and not direct else 1)

    @contextmanager
    def client(self, setup: Setup, direct: bool) -> Iterator[Client]:
        """Opens a new connection. Both paths have the same round trip."""
        package = "small" if setup.small_windows else "stock"
        options: list[tuple[str, Any]] = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        options += SMALL_WINDOWS if setup.small_windows else []
        credentials: Metadata = ()
        if direct and not setup.direct_tls:
            channel = grpc.insecure_channel(self.endpoints[package], options)
        else:
            files = [self.cluster.certificate("ca")]
            if setup.token:
                credentials = (("authorization", f"Bearer {self.token}"),)
            else:
                files += [self.cluster.key("admin"), self.cluster.certificate("admin")]
            tls = grpc.ssl_channel_credentials(*(Path(file).read_bytes() for file in files))
            endpoint = self.endpoints[f"{package} with TLS"] if direct else self.entry
            channel = grpc.secure_channel(endpoint, tls, [*options, ("grpc.ssl_target_name_override", "localhost")])
        link = self.links["direct" if direct else setup.hop]
        before = link.round_trip
        link.round_trip = before or self.round_trip(setup, direct)
        try:
            with channel:
                yield Client(channel, f"{package}.{'Typed' if setup.schema else 'Untyped'}", credentials, link)
        finally:
            link.round_trip = before
