"""Upgrades a cluster of the latest release to this tree node by node, and rolls it back, under load.

    grpcio client -> entry-1 or entry-2 -> provider-1 or provider-2 -> grpcio server

The client makes up to 200 calls per second, of all four streaming kinds, with an access token and no retry policy.
An entry is out of rotation while it restarts. provider-2 is outbound-only, and a policy is applied.
Before each restart, the coordinator issues tokens, revokes one, evicts a name and applies a new version of the policy.
After it, every node must know all of that, and each entry must reach each provider and deny what the policy denies.
Each entry must also reach the servers as a TCP service in a namespace, through a listener.
An HTTP service gets up to 100 POSTs per second through the listeners, and each entry must reach it at each provider.
entry-1 has its listeners in its file, and entry-2 gets its listeners from the policy.
Nodes restart as under systemd, and one TCP connection from each entry to each provider stays open throughout.
A node of each version also joins at a coordinator of the other.
The HTTP server of provider-1 trusts only the host's address. That of provider-2 trusts only loopback, which its node
has as `source_address`.
"""

import itertools
import json
import os
import socket
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import grpc
import pytest

from harness import namespaces, released
from harness.nodes import Cluster, Node
from harness.process import ROOT, TIMEOUT, Trouble, expect, free_ports, wait_for
from harness.service_manager import ServiceManager

from .support.tcp_mesh import assert_carries

LIB = Path(ROOT, "scripts/lib")
SERVER = Path(ROOT, "scripts/samples/stock_server.py")
ENTRIES, PROVIDERS = ["entry-1", "entry-2"], ["provider-1", "provider-2"]
# In this order, each role meets each other role in all four combinations of versions.
ORDER = ["provider-1", "entry-1", "coordinator", "provider-2", "entry-2"]
METHODS = ["Get", "Watch", "Count", "Trade"]
INTERVAL_SECONDS = 0.02
OUTBOUND_ONLY = "provider-2"
LISTENS_BY_FILE, LISTENS_BY_POLICY = ENTRIES
KEEPS_LOOPBACK = "provider-2"
LOOPBACK, HOST_ADDRESS = "127.0.0.1", f"{namespaces.SUBNET}.254"
NAMESPACED = "partner.shop.Stock"
HEALTH_HOST = "shop.example"
POLICY_VERSIONS_RETAINED = 10  # by every release; some retain more
POLICY = """\
workloads:
  app: {{nodes: ["entry-*"], user: {user}}}
providers:
  - {{services: ["shop.*", "staging.*", "session.*", "shop-api", "partner.shop.Stock"], nodes: ["provider-*"]}}
access:
  - {{methods: ["staging.*", "session.*", "shop-api/POST", "partner.shop.Stock/*"], allow: ["workload:app"]}}
  - {{methods: ["shop.Stock/*"], allow: [shopper, "guest-{version}"]}}
listeners: {listeners}
"""


class Client:
    """A grpcio client that balances its calls over `nodes`."""

    def __init__(self, cluster: Cluster, nodes: list[Node], token: str) -> None:
        import stock_pb2_grpc

        tls = grpc.ssl_channel_credentials(Path(cluster.certificate("ca")).read_bytes())
        options = {
            "grpc.ssl_target_name_override": "localhost",
            "grpc.lb_policy_name": "round_robin",
            "grpc.enable_http_proxy": 0,
            "grpc.use_local_subchannel_pool": 1,
            # Restarts follow each other faster than the default backoff reconnects.
            "grpc.initial_reconnect_backoff_ms": 100,
            "grpc.max_reconnect_backoff_ms": 200,
        }
        channel = grpc.secure_channel("ipv4:" + ",".join(node.address for node in nodes), tls, list(options.items()))
        self.stub, self.token = stock_pb2_grpc.StockStub(channel), token

    def call(self, method: str, provider: str = "") -> str:
        """Checks the response to one call, and returns the name of its provider."""
        import stock_pb2

        item = stock_pb2.Item(name="tea", amount=3)
        request = iter([item, item]) if method in ("Count", "Trade") else item
        metadata = [("authorization", f"Bearer {self.token}")] + [("p2p-target-node", provider)] * bool(provider)
        try:
            response = getattr(self.stub, method)(request, timeout=10, metadata=metadata)
            levels = list(response) if method in ("Watch", "Trade") else [response]
        except grpc.RpcError as error:
            raise Trouble(f"{method}: {error.code().name}: {error.details()}") from error
        expected = {"Get": [7], "Watch": [0, 1, 2], "Count": [6], "Trade": [4, 4]}[method]
        if [level.amount for level in levels] != expected or "shopper" not in levels[0].caller:
            raise Trouble(f"{method}: wrong response: {levels}")
        return str(levels[0].process)

    def reaches(self, provider: str, method: str) -> bool:
        """Names the provider, because one behind a relay otherwise gets hardly any calls."""
        try:
            return self.call(method, provider) == provider
        except Trouble as trouble:
            print(f"{provider} is not reached yet: {trouble}")
            return False

    def is_denied(self) -> bool:
        try:
            self.call("Get")
        except Trouble as trouble:
            return "PERMISSION_DENIED" in str(trouble)
        return False


def responds_over_tcp(port: int) -> bool:
    import stock_pb2
    import stock_pb2_grpc

    with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
        try:
            return bool(stock_pb2_grpc.StockStub(channel).Get(stock_pb2.Item(name="tea"), timeout=10).amount == 7)
        except grpc.RpcError:
            return False


def call_namespaced(port: int) -> str:
    expect(responds_over_tcp(port), True, f"a call of {NAMESPACED} succeeds")
    return NAMESPACED


def start_http_server(provider: str, trusted_address: str) -> int:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["content-length"]))
            self.send_response_only(200 if self.client_address[0] == trusted_address else 401)
            self.send_header("x-provider", provider)
            self.send_header("x-caller", self.headers["p2p-principal"])
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def do_GET(self) -> None:
            self.send_response_only(200 if self.headers["host"] == HEALTH_HOST else 400)
            self.send_header("content-length", "0")
            self.end_headers()

        def handle(self) -> None:
            # A node may reset an idle connection.
            with suppress(ConnectionResetError):
                super().handle()

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port


def post(port: int, provider: str = "") -> str:
    """Checks the responses to two requests on one connection, and returns the name of the last one's provider."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        for body in b"[1]", b"[2]":
            connection.request("POST", "/orders", body, {"p2p-target-node": provider} if provider else {})
            response = connection.getresponse()
            actual = response.status, response.read(), response.headers["x-caller"]
            expect(actual, (200, body, "spiffe://bench/workload/app"), "an HTTP response")
        return response.headers["x-provider"]


def check_http(entry: str, port: int) -> None:
    def reaches(provider: str) -> bool:
        try:
            return post(port, provider) == provider
        except Trouble as trouble:
            print(f"{provider} is not reached yet: {trouble}")
            return False

    for provider in PROVIDERS:
        wait_for(partial(reaches, provider), f"{entry} routes HTTP to {provider}", interval=0.2)
    with closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        connection.request("DELETE", "/orders")
        expect(connection.getresponse().status, 403, f"the status of a denied verb at {entry}")


@contextmanager
def load(rollout: "Rollout", entries: list[str], step: str) -> Iterator[None]:
    """Keeps calling during the block, and fails unless every call succeeds."""
    stop = threading.Event()
    served: list[str] = []
    failures: list[str] = []

    def work(call: Callable[[], str]) -> None:
        while not stop.wait(INTERVAL_SECONDS):
            try:
                served.append(call())
            except Exception as error:
                failures.append(str(error))

    client = Client(rollout.cluster, [rollout.nodes[entry] for entry in entries], rollout.tokens[0])
    http_ports = itertools.cycle(rollout.http_listeners[entry] for entry in entries)
    grpc_ports = itertools.cycle(rollout.grpc_listeners[entry] for entry in entries)
    calls: list[Callable[[], str]] = [partial(client.call, method) for method in METHODS]
    calls += [lambda: post(next(http_ports)), lambda: call_namespaced(next(grpc_ports))]
    threads = [threading.Thread(target=work, args=(call,)) for call in calls]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
        print(f"{step}: {len(served)} calls succeeded, {len(failures)} failed", flush=True)
    if failures or not served:
        raise Trouble(f"calls were lost: {dict(Counter(failures))}")


class Rollout:
    """The nodes, and the state that they have acknowledged. The released p2pctl administers both versions."""

    def __init__(self, cluster: Cluster, old: Path, stack: ExitStack) -> None:
        self.stack = stack
        self.managers = {name: stack.enter_context(closing(ServiceManager(f"{name}.notify"))) for name in ORDER}
        self.connections: list[tuple[socket.socket, socket.socket]] = []
        self.session_listeners = {way: free_ports(1)[0] for way in itertools.product(ENTRIES, PROVIDERS)}
        self.cluster = cluster
        self.nodes: dict[str, Node] = {}
        self.tokens: list[str] = []
        self.revoked: set[str] = set()
        self.join_tokens: list[str] = []
        self.policy_version = 0
        self.grpc_listeners = dict(zip(ENTRIES, free_ports(len(ENTRIES)), strict=True))
        self.listeners = dict(zip(ENTRIES, free_ports(len(ENTRIES)), strict=True))
        self.http_listeners = dict(zip(ENTRIES, free_ports(len(ENTRIES)), strict=True))
        for name in sorted(ORDER):
            self.start(name, old)
        self.outsider = self.p2pctl("coordinator", "token issue --subject outsider --scope shop.*")
        for name in PROVIDERS:
            port = free_ports(1)[0]
            server = cluster.run(f"{name}-server", [sys.executable, SERVER, str(port), "reflection", f"name={name}"])
            server.await_output("ready")
            # Registered, not configured: only the state file brings it back after a restart.
            stock = f"http://127.0.0.1:{port}"
            self.p2pctl(name, f"services register shop.Stock --upstream {stock}")
            schema = "--descriptors stock.binpb --no-reflection"
            self.p2pctl(name, f"services register shop.Stock --namespace partner --upstream {stock} {schema}")
            self.p2pctl(name, f"services register raw.stock --namespace staging --upstream tcp://127.0.0.1:{port}")
            http_port = start_http_server(name, LOOPBACK if name == KEEPS_LOOPBACK else HOST_ADDRESS)
            upstream = f"--protocol http --upstream http://127.0.0.1:{http_port}"
            self.p2pctl(name, f"services register shop-api {upstream}")
            # The server's health check passes only with this host name.
            health = f"--health-url /up --health-host {HEALTH_HOST} --health-timeout 4s"
            self.p2pctl(name, f"services register shop-checked {upstream} {health}")
            self.p2pctl(name, f"services register shop-drained {upstream}")
            self.p2pctl(name, "services drain shop-drained")
        self.drained_since = {name: self.upstream(name, "shop-drained")["since"] for name in PROVIDERS}

    def upstream(self, node: str, service: str) -> Any:
        (listed,) = (item for item in self.items(node, "services list") if item["name"] == service)
        return listed["upstreams"][0]

    def listeners_of(self, entry: str) -> list[dict[str, object]]:
        return [
            {"listen": f"127.0.0.1:{self.listeners[entry]}", "service": "staging.raw.stock"},
            {"listen": f"127.0.0.1:{self.http_listeners[entry]}", "service": "shop-api", "protocol": "http"},
            {"listen": f"127.0.0.1:{self.grpc_listeners[entry]}", "namespace": "partner"},
            *(
                {"listen": self.session_listeners[entry, provider], "service": f"session.{provider}"}
                for provider in PROVIDERS
            ),
        ]

    def policy(self) -> str:
        listeners = [listener | {"nodes": [LISTENS_BY_POLICY]} for listener in self.listeners_of(LISTENS_BY_POLICY)]
        return POLICY.format(version=self.policy_version, user=os.geteuid(), listeners=json.dumps(listeners))

    def p2pctl(self, node: str, line: str) -> str:
        return str(self.cluster.p2pctl(*line.split(), at=self.nodes[node].address))

    def items(self, node: str, line: str) -> Any:
        return json.loads(self.p2pctl(node, f"{line} -o json"))["items"]

    def start(self, name: str, folder: Path) -> None:
        settings = {"outbound_only": True, "advertise_addresses": []} if name == OUTBOUND_ONLY else {}
        if name == KEEPS_LOOPBACK:
            settings["source_address"] = LOOPBACK
        if name == LISTENS_BY_FILE:
            settings["listeners"] = self.listeners_of(name)
        if name == LISTENS_BY_POLICY:
            settings["policy_listener_ports"] = ["1024-65535"]
        before = self.managers[name].environment
        self.nodes[name] = self.cluster.start(name, str(folder / "p2p-node"), settings=settings, before=before)
        self.nodes[name].await_ready()

    def restart(self, name: str, folder: Path) -> None:
        # Without seeds, a restarted node depends on the members that it has stored.
        path = Path(f"{name}.yaml")
        config = json.loads(path.read_text())
        if name != OUTBOUND_ONLY:
            config["coordinator_addresses"] = []
        path.write_text(json.dumps(config))
        self.managers[name].restart(self.nodes[name], folder / "p2p-node")

    def open_connections(self) -> None:
        for provider in PROVIDERS:
            server = self.stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            server.settimeout(TIMEOUT)
            name = f"session.{provider}"
            upstream = f"tcp://127.0.0.1:{server.getsockname()[1]}"
            self.p2pctl(provider, f"services register {name} --upstream {upstream} --health none")
            for entry in ENTRIES:
                wait_for(lambda entry=entry, name=name: name in self.p2pctl(entry, "services list"), name)
                client = socket.create_connection(("127.0.0.1", self.session_listeners[entry, provider]), TIMEOUT)
                accepted = self.stack.enter_context(server.accept()[0])
                accepted.settimeout(TIMEOUT)
                self.connections.append((self.stack.enter_context(client), accepted))

    def join(self, name: str, folder: Path) -> None:
        """Enrols a node with a token that the coordinator created before its restart."""
        home = Path(self.cluster.directory, name)
        home.mkdir()
        (home / "node.yaml").write_text(f"node_id: {name}\nbind_address: 127.0.0.1\nport: 0\n")
        command = ["env", "-C", home, folder / "p2p-node", "--config=node.yaml", "--join", self.join_tokens[-1]]
        node = self.cluster.run(name, command)
        wait_for(lambda: node.alive() and self.nodes["coordinator"].states().get(name) == "alive", f"{name} joins")
        node.stop()
        wait_for(lambda: self.nodes["coordinator"].states().get(name) == "left", f"{name} has left")

    def add_state(self) -> None:
        subject, node = f"leaked-{len(self.tokens)}", f"stolen-{len(self.tokens)}"
        self.tokens.append(self.p2pctl("coordinator", "token issue --subject shopper --scope shop.*"))
        self.join_tokens.append(self.p2pctl("coordinator", "cluster join-token create --node joined-*"))
        self.p2pctl("coordinator", f"token revoke --subject {subject}")
        self.p2pctl("coordinator", f"cluster evict {node} --unknown --yes")
        self.revoked |= {subject, node}
        self.policy_version += 1
        policy = Path(self.cluster.directory, "policy.yaml")
        policy.write_text(self.policy())
        self.p2pctl("coordinator", f"policy apply {policy}")

    def check_node(self, name: str) -> None:
        def sees_members() -> bool:
            states = self.nodes[name].states()
            return all(states.get(member) == "alive" for member in ORDER)

        def has_revocations() -> bool:
            return {item["name"] for item in self.items(name, "token revocations")} == self.revoked

        def has_providers() -> bool:
            members = json.loads(self.nodes[name].get("/cluster/nodes")[1])["items"]
            services = {"shop.Stock", "staging.raw.stock", "shop-api"}
            return sorted(member["node_id"] for member in members if services <= set(member["services"])) == PROVIDERS

        def has_policy() -> bool:
            return bool(json.loads(self.p2pctl(name, "policy get -o json"))["document"] == self.policy())

        wait_for(sees_members, f"{name} sees all members alive")
        wait_for(has_revocations, f"{name} lists all revocations")
        wait_for(has_providers, f"{name} knows both providers")
        wait_for(has_policy, f"{name} holds the policy")
        for token in self.tokens:
            self.p2pctl(name, f"token inspect {token}")
        # Peers would repair the loss, and so hide it.
        if damaged := list(Path(self.cluster.directory, name).glob("*.corrupt-*")):
            raise Trouble(f"{name} could not read its state: {[file.name for file in damaged]}")

    def check(self) -> None:
        for client, server in self.connections:
            assert_carries(client, server)
        for name in ORDER:
            self.check_node(name)
        for name in PROVIDERS:
            expect(self.upstream(name, "shop-drained")["since"], self.drained_since[name], "the time of the drain")
            self.p2pctl(name, "services enable shop-checked --wait 20s")
        if len(self.items("coordinator", "cluster join-token list")) != len(self.join_tokens):
            raise Trouble("join tokens were lost")
        if len(self.items("coordinator", "policy history")) < min(self.policy_version, POLICY_VERSIONS_RETAINED):
            raise Trouble("versions of the policy were lost")
        for entry in ENTRIES:
            wait_for(partial(responds_over_tcp, self.listeners[entry]), f"{entry} routes a TCP connection")
            wait_for(partial(responds_over_tcp, self.grpc_listeners[entry]), f"{entry} routes to {NAMESPACED}")
            check_http(entry, self.http_listeners[entry])
            client = Client(self.cluster, [self.nodes[entry]], self.tokens[-1])
            for provider in PROVIDERS:
                for method in METHODS:
                    wait_for(partial(client.reaches, provider, method), f"{entry} routes {method} to {provider}")
            if not Client(self.cluster, [self.nodes[entry]], self.outsider).is_denied():
                raise Trouble(f"{entry} does not enforce the policy")


def replace_nodes(rollout: Rollout, direction: str, before: Path, after: Path) -> None:
    for name in ORDER:
        with load(rollout, [entry for entry in ENTRIES if entry != name], f"{direction} of {name}"):
            rollout.add_state()
            rollout.restart(name, after)
            rollout.check()
            if name == "coordinator":
                rollout.join(f"joined-in-{direction}", before)


@pytest.mark.smoke
@pytest.mark.namespaces
def test_an_upgrade_and_a_rollback_fail_no_call(new_cluster, binaries, released_binaries, stack, monkeypatch):
    old = released_binaries
    new = binaries
    # A cluster that lives on loopback would keep connecting from there.
    namespaces.create_bridge()
    cluster = new_cluster(*sorted(ORDER), folder=old, rate_limit_enabled=False, bind_address="0.0.0.0")
    out = cluster.directory
    released.protoc(f"-I{LIB}", f"--python_out={out}", f"--grpc_python_out={out}", "-ostock.binpb", "stock.proto")
    monkeypatch.syspath_prepend(out)
    os.environ.update(PYTHONPATH=out)
    rollout = Rollout(cluster, old, stack)
    rollout.add_state()
    rollout.check()
    rollout.open_connections()
    replace_nodes(rollout, "upgrade", old, new)
    replace_nodes(rollout, "rollback", new, old)
