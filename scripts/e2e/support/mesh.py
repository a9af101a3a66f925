"""The builder of meshes on loopback: nodes, registrations, grants, listeners, and waiting for their states."""

import json
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from harness.nodes import Cluster, Node, Settings
from harness.process import free_ports, wait_for
from harness.service_manager import ServiceManager

OUTBOUND_ONLY: dict[str, Any] = {"outbound_only": True, "advertise_addresses": []}


class Mesh:
    """The running nodes of a cluster. `at` is the name of the node that a command is sent to."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.nodes: dict[str, Node] = {}
        self.managers: dict[str, ServiceManager] = {}
        self.settings: dict[str, Settings] = {}

    def start(
        self,
        name: str,
        settings: Settings = None,
        binary: str | Path | None = None,
        port: int | None = None,
        before: Sequence[str] = (),
    ) -> Node:
        """Starts a node, and waits until it is ready. The first is the seed. `before` is a prefix for its command."""
        is_seed_again = self.cluster.seed == f"127.0.0.1:{port}"
        node = self.cluster.start(name, binary, port=port, joins=not is_seed_again, before=before, settings=settings)
        self.nodes[name] = node
        self.settings[name] = settings
        return node.await_ready()

    def start_again(self, name: str) -> Node:
        """Starts a node that has stopped, with its first settings and on its port."""
        return self.start(name, self.settings[name], port=self.nodes[name].port)

    def start_managed(
        self, stack: ExitStack, name: str, settings: Settings = None, binary: str | Path | None = None
    ) -> Node:
        """Starts a node under a service manager, which keeps its sockets across `restart` and `away`."""
        manager = stack.enter_context(closing(ServiceManager(Path(self.cluster.directory, f"{name}.notify"))))
        self.managers[name] = manager
        return self.start(name, settings, binary, before=manager.environment)

    def restart(self, *names: str) -> None:
        """Restarts managed nodes at the same time."""
        with ThreadPoolExecutor() as pool:
            restarts = [pool.submit(self.managers[name].restart, self.nodes[name]) for name in names]
        for restart in restarts:
            restart.result()

    @contextmanager
    def away(self, name: str, binary: Path | None = None) -> Iterator[None]:
        """The time between two processes of a managed node. `binary` is the program of the second."""
        node = self.nodes[name]
        node.forget_connection()
        self.managers[name].stop_for_restart(node)
        yield
        self.managers[name].start_again(node, binary)

    def config_file(self, name: str) -> Path:
        return Path(self.cluster.directory, f"{name}.yaml")

    def configure(self, name: str, **settings: object) -> None:
        """Changes a node's file, without a reload."""
        path = self.config_file(name)
        path.write_text(json.dumps(json.loads(path.read_text()) | settings))

    def p2pctl(self, at: str, *arguments: str) -> str:
        """Returns the output of an admin's command that must succeed."""
        return self.cluster.p2pctl(*arguments, at=self.nodes[at].address)

    def register(self, at: str, service: str, port: int, protocol: str = "tcp", *flags: str) -> None:
        """Registers the server at `port`, whose `protocol` is tcp, http or grpc."""
        scheme = "tcp" if protocol == "tcp" else "http"
        upstream = f"--upstream={scheme}://127.0.0.1:{port}"
        self.p2pctl(at, "services", "register", service, upstream, f"--protocol={protocol}", *flags)

    def allow(self, service: str, callers: Iterable[str], *flags: str) -> None:
        """Lets this user call a service, as the workload `app` at the nodes `callers`.

        Both nodes of a pair may be callers, and then share all grants of `app`.
        """
        workload = "--workload=app", f"--user={os.geteuid()}", f"--nodes={','.join(callers)}"
        self.cluster.p2pctl("policy", "allow", service, *workload, "--yes", *flags)

    def route(self, *routes: dict[str, object]) -> None:
        """Replaces the routes of the current policy."""
        document = self.cluster.p2pctl("policy", "get").partition("\nroutes:")[0]
        self.cluster.apply(f"{document}\nroutes: {json.dumps(routes)}\n")

    def listen(self, at: str, *arguments: str) -> int:
        """Opens a listener with the arguments of `listeners add`, and returns its port."""
        [port] = free_ports(1)
        self.p2pctl(at, "listeners", "add", *arguments, f"--listen={port}", f"--file={self.config_file(at)}")
        return port

    def listed(self, at: str, service: str) -> dict[str, Any]:
        """The service's item in `services list`, which is empty if the node does not know it."""
        items = json.loads(self.p2pctl(at, "services", "list", "-ojson"))["items"]
        return next((item for item in items if item["name"] == service), {})

    def instances(self, at: str, service: str) -> list[dict[str, Any]]:
        return list(self.listed(at, service).get("providers", []))

    def await_state(self, at: str, service: str, state: str | None = "serving") -> None:
        """Waits until a node lists the service in `state`; with None, until it does not list it."""
        wait_for(lambda: self.listed(at, service).get("state") == state, f"{service} is {state} at {at}", interval=0.2)

    def await_instances(self, at: str, service: str, count: int) -> None:
        """Waits until a node lists exactly `count` instances, which all serve."""

        def all_serve() -> bool:
            return [instance["state"] for instance in self.instances(at, service)] == ["serving"] * count

        wait_for(all_serve, f"{count} instances of {service} serve at {at}")

    def complaints(self) -> list[str]:
        """The warnings and errors in the logs of all nodes."""
        logs = (Path(node.log).read_text() for node in self.nodes.values())
        return [line for log in logs for line in re.findall(r".* (?:WARN|ERROR) .*", log)]
