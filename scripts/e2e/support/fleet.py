"""Web servers on several hosts, for tests of `services deploy`."""

import os
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from urllib.request import urlopen

from harness.nodes import Cluster, Settings
from harness.process import TIMEOUT, free_ports, wait_for

from .mesh import Mesh
from .server import Request, serve_http

POLICY = f"""\
workloads: {{app: {{nodes: [c], user: {os.geteuid()}}}}}
access: [{{methods: ["*"], allow: ["workload:app"]}}]
"""


class Fleet:
    """The coordinator c with a listener for `api`, and a web server at each of the `hosts`."""

    def __init__(
        self,
        new_cluster: Callable[..., Cluster],
        stack: ExitStack,
        hosts: str = "ab",
        binary: Path | None = None,
        spares: Sequence[str] = (),
    ) -> None:
        """`binary` is that of the coordinator. The `spares` get certificates, but are not started."""
        self.mesh = Mesh(new_cluster("c", *hosts, *spares, rate_limit_enabled=False))
        self.cluster, self.nodes = self.mesh.cluster, self.mesh.nodes
        self.stack, self.is_broken = stack, False
        self.restarted: list[str] = []
        # These hosts pass their health check, but fail their calls.
        self.failing: set[str] = set()
        # A server that restarts responds with 503 to everything.
        self.back_at: dict[str, float] = {}
        self.ports: dict[str, int] = {}
        [self.port] = free_ports(1)
        listeners = [{"listen": self.port, "service": "api", "protocol": "http"}]
        self.mesh.start("c", {"listeners": listeners}, binary)
        for host in hosts:
            self.add(host)
        self.cluster.apply(POLICY)
        self.awaits(",".join(hosts))
        self.restart = ["curl", "-sS", f"http://127.0.0.1:{self.ports[hosts[0]]}/restart/{{node}}"]

    def add(self, host: str, binary: Path | None = None, settings: Settings = None) -> None:
        self.back_at[host] = 0
        self.ports[host] = serve_http(self.stack, partial(self.respond, host))
        self.mesh.start(host, settings, binary)
        self.register(host)

    def respond(self, host: str, request: Request) -> None:
        if request.path.startswith("/restart/"):
            restarted = request.path.removeprefix("/restart/")
            self.restarted.append(restarted)
            self.back_at[restarted] = time.monotonic() + (999 if self.is_broken else 0.3)
            request.respond(200)
        elif request.path == "/" and host in self.failing:
            request.respond(500)
        elif time.monotonic() <= self.back_at[host]:
            request.respond(503)
        elif request.path == "/download":
            request.respond_without_end({"content-length": "1000"})
        else:
            request.respond(200)

    def services(self, host: str, *arguments: str) -> str:
        return self.mesh.p2pctl(host, "services", *arguments)

    def register(self, host: str, *flags: str) -> None:
        self.mesh.register(host, "api", self.ports[host], "http", "--health-url=/up", *flags)

    def awaits(self, providers: str) -> None:
        """Waits until the coordinator lists these providers, as `services list` prints them."""
        wait_for(lambda: f" {providers} " in self.services("c", "list"), providers, interval=0.2)

    def deploy(self, code: int, *flags: str, command: Sequence[str] | None = None, at: str = "c") -> str:
        self.restarted.clear()
        done = subprocess.run(self.line(*flags, command=command, at=at), capture_output=True, text=True, timeout=90)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def line(self, *flags: str, command: Sequence[str] | None = None, at: str = "c") -> list[str]:
        """`at` names the endpoints, with one letter for each node."""
        flags = flags or ("api", "--all")
        if not any(flag.startswith("--min-healthy") for flag in flags):
            flags += ("--min-healthy=100ms",)
        endpoints = ",".join(self.nodes[node].address for node in at)
        return [*self.cluster.as_admin(endpoints), "services", "deploy", *flags, "--", *(command or self.restart)]

    def load(self) -> Callable[[], None]:
        """Starts calling. The result stops that, and raises the first failure."""
        done = threading.Event()

        def call() -> None:
            count = 0
            while not done.wait(0.02):
                urlopen(f"http://127.0.0.1:{self.port}/", timeout=TIMEOUT).close()
                count += 1
            assert count

        def finish() -> None:
            done.set()
            calls.result()

        calls = self.stack.enter_context(ThreadPoolExecutor()).submit(call)
        self.stack.callback(done.set)
        return finish
