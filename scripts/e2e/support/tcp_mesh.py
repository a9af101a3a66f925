"""Nodes under service managers, and TCP connections through them."""

import hashlib
import json
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from typing import Any

import pytest

from harness.nodes import Cluster
from harness.process import free_ports, wait_for

from .mesh import OUTBOUND_ONLY, Mesh
from .server import Request, serve_http

# Longer than a socket stays parked.
TIMEOUT = 60
WORKLOADS = f'workloads: {{app: {{nodes: ["*"], user: {os.geteuid()}}}}}\n'
WORKLOADS += 'providers: [{services: ["*"], nodes: ["*"]}]\n'
ACCESS = 'access: [{methods: ["db/*"], allow: ["workload:app", token]}]\n'
RESETS = "p2p_tcp_restart_resets_total"


class TcpMesh(Mesh):
    """`entry` has a listener for db, which `provider` provides. `hub` is the coordinator, and a relay."""

    def __init__(
        self,
        new_cluster: Callable[..., Cluster],
        stack: ExitStack,
        is_relayed: bool = False,
        provider: str = "provider",
        old: Mapping[str, str] | None = None,
        service: dict[str, object] | None = None,
        **settings: object,
    ) -> None:
        """`old` has the binaries of some nodes, and `service` further keys of db. `settings` apply to all nodes."""
        super().__init__(new_cluster("hub", "entry", "provider", **settings))
        self.stack = stack
        self.server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024))
        self.server.settimeout(TIMEOUT)
        self.port = free_ports(1)[0]
        self.service = {"name": "db", "upstream": f"tcp://127.0.0.1:{self.server.getsockname()[1]}"}
        listeners = [{"listen": self.port, "service": "db"}]
        own: dict[str, dict[str, object]] = {"hub": {}, "entry": {"listeners": listeners}, "provider": {}}
        own[provider]["services"] = [self.service | (service or {"health": "none"})]
        if is_relayed:
            own["entry"]["relay_enabled"] = False
            own["provider"] |= OUTBOUND_ONLY
        for name in own:
            self.start_managed(stack, name, own[name], (old or {}).get(name))
        self.apply(ACCESS)
        self.await_state("entry", "db")

    def apply(self, access: str) -> None:
        self.cluster.apply(WORKLOADS + access)

    def connect(self) -> tuple[socket.socket, socket.socket]:
        """The client's socket and the server's."""
        client = self.stack.enter_context(socket.create_connection(("127.0.0.1", self.port), TIMEOUT))
        client.sendall(b"?")
        while True:
            server = self.stack.enter_context(self.server.accept()[0])
            server.settimeout(TIMEOUT)
            # Health checks connect, too.
            with suppress(ConnectionResetError):
                if server.recv(1):
                    return client, server

    def stats(self) -> Any:
        return json.loads(self.p2pctl("entry", "services", "stats", "-o", "json"))["items"][0]


def assert_carries(client: socket.socket, server: socket.socket) -> None:
    for sender, receiver in (client, server), (server, client):
        sender.sendall(b"ping")
        assert read(receiver, 4) == b"ping"


def read(connection: socket.socket, length: int) -> bytes:
    with connection.makefile("rb") as file:
        return file.read(length)


def assert_reset(*connections: socket.socket) -> None:
    for connection in connections:
        with pytest.raises(ConnectionResetError):
            connection.recv(1)


class Transfer:
    """Sends bytes that do not repeat until `finish`. A stalled receiver reads nothing before that."""

    def __init__(self, sender: socket.socket, receiver: socket.socket, is_stalled: bool = False) -> None:
        self.is_ending = threading.Event()
        self.progress = 0
        pool = ThreadPoolExecutor(2)
        self.sent = pool.submit(self.send, sender)
        self.received = pool.submit(self.receive, receiver, is_stalled)

    def send(self, sender: socket.socket) -> bytes:
        digest = hashlib.sha1()
        block = random.randbytes(100_003)
        while not self.is_ending.is_set():
            self.progress += 1
            data = self.progress.to_bytes(8) + block
            sender.sendall(data)
            digest.update(data)
        sender.shutdown(socket.SHUT_WR)
        return digest.digest()

    def receive(self, receiver: socket.socket, is_stalled: bool) -> bytes:
        if is_stalled:
            self.is_ending.wait()
        digest = hashlib.sha1()
        while data := receiver.recv(1 << 20):
            digest.update(data)
        return digest.digest()

    def await_stall(self) -> None:
        before = -1
        while before != (before := self.progress):
            time.sleep(0.3)

    def finish(self) -> None:
        self.is_ending.set()
        assert self.received.result() == self.sent.result()


def stalled(site: TcpMesh, is_upload: bool) -> Transfer:
    client, server = site.connect()
    sender, receiver = (client, server) if is_upload else (server, client)
    transfer = Transfer(sender, receiver, is_stalled=True)
    site.stack.callback(transfer.is_ending.set)
    transfer.await_stall()
    return transfer


def post_during_restart(site: TcpMesh, front: str, back: str, work: Callable[[], object]) -> None:
    """Restarts `front` with a POST to `back`, whose server does its `work` once `front` has stopped accepting."""

    def is_closed() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", site.nodes[front].port)) != 0

    def take_order(request: Request) -> None:
        wait_for(is_closed, "the cut-over")
        work()
        request.respond(204)

    site.register(back, "web", serve_http(site.stack, take_order), "http")
    site.apply(ACCESS.replace('"db/*"', '"db/*", "web/*"'))
    wait_for(lambda: "web" in site.p2pctl(front, "services", "list"), "the service")
    port = site.listen(front, "web")
    with ThreadPoolExecutor() as pool, closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as client:
        restart = pool.submit(site.restart, front)
        wait_for(lambda: site.nodes[back].states()[front] == "left", "the leave")
        client.request("POST", "/")
        assert client.getresponse().status == 204
        restart.result()
