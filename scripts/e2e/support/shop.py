"""An application whose requests call a database, or the application itself, through the node of their host."""

import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

from harness.nodes import Cluster
from harness.process import free_ports, wait_for

from .mesh import OUTBOUND_ONLY, Mesh
from .server import Request, serve_http

# Less than shutdown_grace, so a request that waits for a long poll fails.
TIMEOUT = 9


def post(
    connection: HTTPConnection, path: str = "/", verb: str = "POST", body: bytes | None = None
) -> tuple[int, bytes]:
    connection.request(verb, path, body)
    response = connection.getresponse()
    return response.status, response.read()


def post_once(port: int, path: str = "/", timeout: float = TIMEOUT, verb: str = "POST") -> tuple[int, bytes]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=timeout)) as connection:
        return post(connection, path, verb)


class Shop(Mesh):
    """hub provides the TCP service db.orders, and app provides api. Each node has listeners for both."""

    def __init__(
        self, new_cluster: Callable[..., Cluster], stack: ExitStack, restarted: str, is_relayed: bool = False
    ) -> None:
        """Only the node `restarted` runs under a service manager."""
        super().__init__(new_cluster("hub", "app", "web"))
        self.polled = threading.Event()
        self.api = dict(zip(["hub", "app", "web"], free_ports(3), strict=True))
        self.db = dict(zip(self.api, free_ports(3), strict=True))
        port = self.serve(stack, "app")
        settings: dict[str, dict[str, object]] = {
            "hub": {"services": [{"name": "db.orders", "upstream": f"tcp://127.0.0.1:{port}"}]},
            "app": {"services": [{"name": "api", "protocol": "http", "upstream": f"http://127.0.0.1:{port}"}]},
            "web": {"relay_enabled": False},
        }
        if is_relayed:
            settings["app"] |= OUTBOUND_ONLY
        for name, own in settings.items():
            own["listeners"] = [
                {"listen": self.api[name], "service": "api", "protocol": "http"},
                {"listen": self.db[name], "service": "db.orders"},
            ]
            if name == restarted:
                self.start_managed(stack, name, own)
            else:
                self.start(name, own)
        workloads = f'workloads: {{shop: {{nodes: ["*"], user: {os.geteuid()}}}}}'
        self.cluster.apply(f'{workloads}\naccess: [{{methods: ["*"], allow: ["workload:shop"]}}]')
        wait_for(lambda: all(post_once(port, "/checkout")[0] == 200 for port in self.api.values()), "a checkout")

    def serve(self, stack: ExitStack, host: str) -> int:
        """Starts the application, whose own calls go to the listeners of `host`. Returns its port."""

        def respond(request: Request) -> None:
            if request.path == "/poll":
                self.polled.set()
                request.await_close()
                return
            if request.path == "/checkout":
                time.sleep(0.3)
                post_once(self.db[host])
            if request.path == "/report":
                time.sleep(6)
            if request.path == "/nested":
                time.sleep(0.3)
                assert post_once(self.api[host])[0] == 200
            request.respond(200)

        return serve_http(stack, respond, keeps_alive=True)

    def add_to_hub(self, stack: ExitStack, name: str) -> int:
        """Has the database's host provide an HTTP service, too. Returns the port of its listener at web."""
        self.register("hub", name, self.serve(stack, "hub"), "http")
        port = self.listen("web", name, "--protocol=http")
        wait_for(lambda: post_once(port)[0] == 200, f"{name} serves")
        return port

    def route_to_blue(self, name: str) -> None:
        self.route({"methods": [f"{name}/*"], "split": [{"labels": {"release": "blue"}, "weight": 1}]})

    def poll(self, node: str, verb: str = "POST") -> Future[tuple[int, bytes]]:
        response = ThreadPoolExecutor().submit(post_once, self.api[node], "/poll", 60, verb)
        assert self.polled.wait(30)
        return response
