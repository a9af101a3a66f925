"""Real nodes on loopback: certificates, processes, HTTPS. Standard library only.

A `Cluster` is a temporary directory with certificates, and the processes started with it. At the end of its `with`
block, even after an exception, it kills all of them and removes the directory.
"""

import http.client
import json
import os
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from harness.process import ROOT, TIMEOUT, Process, Trouble, free_ports, wait_for
from harness.released import TARGET

Settings = Mapping[str, Any] | None


def binaries(build: bool, *cargo_arguments: str) -> str:
    """Returns the folder of the release binaries, after building them if `build`."""
    if build:
        packages = ["-pp2p-node", "-pp2pctl", "-pp2p-traffic"]
        command = ["cargo", "build", "--release", "--locked", *packages]
        if subprocess.run([*command, *cargo_arguments], cwd=ROOT).returncode != 0:
            raise Trouble("the build failed")
    return str(TARGET / "release")


def program(folder: str | Path, *names: str) -> str:
    path = os.path.join(folder, *names)
    if not os.access(path, os.X_OK):
        raise Trouble(f"{path} is missing; run without --no-build")
    return path


class Node(Process):
    """A running node."""

    def __init__(self, cluster: "Cluster", name: str, command: list[str | Path], port: int, cores: str | None) -> None:
        self.cluster, self.port, self.address = cluster, port, f"127.0.0.1:{port}"
        self.connection: http.client.HTTPSConnection | None = None
        super().__init__(name, command, os.path.join(cluster.directory, f"{name}.log"), cores)

    def get(self, path: str, token: str | None = None) -> tuple[int, str]:
        """Returns status and body, over a persistent connection with the admin's certificate, and `token` if given."""
        headers = {"authorization": f"Bearer {token}"} if token else {}
        for attempt in (1, 2):
            if self.connection is None:
                self.connection = http.client.HTTPSConnection(
                    "127.0.0.1", self.port, timeout=5, context=self.cluster.tls
                )
            try:
                self.connection.request("GET", path, headers=headers)
                response = self.connection.getresponse()
                return response.status, response.read().decode()
            except (OSError, http.client.HTTPException):
                self.forget_connection()
                if attempt == 2:
                    raise
        raise AssertionError("unreachable")

    def forget_connection(self) -> None:
        if self.connection is not None:
            self.connection.close()
        self.connection = None

    def ready(self) -> bool:
        self.alive()
        try:
            return self.get("/readyz")[0] == 200
        except (OSError, http.client.HTTPException):
            return False

    def await_ready(self, timeout: float = TIMEOUT) -> Self:
        wait_for(self.ready, f"{self.name} is ready", timeout)
        return self

    def states(self) -> dict[str, str]:
        """Returns the state of every member that this node knows, by node id."""
        status, body = self.get("/cluster/nodes")
        if status != 200:
            raise Trouble(f"{self.name}: /cluster/nodes answered {status}: {body}")
        return {item["node_id"]: item["state"] for item in json.loads(body)["items"]}

    def metrics_text(self) -> str:
        status, body = self.get("/metrics")
        if status != 200:
            raise Trouble(f"{self.name}: /metrics answered {status}")
        return body

    def metrics(self) -> dict[str, float]:
        """Returns all samples of /metrics, by name with labels."""
        samples = (line.rpartition(" ") for line in self.metrics_text().splitlines() if not line.startswith("#"))
        return {sample: float(value) for sample, _, value in samples}

    def metric(self, name: str, labels: str = "") -> float:
        """Returns the value of a sample of /metrics; 0 if it does not exist yet."""
        return self.metrics().get(name + labels, 0.0)


def await_alive(nodes: Collection[Node]) -> None:
    for node in nodes:
        node.await_ready()
    wait_for(lambda: all(list(node.states().values()).count("alive") == len(nodes) for node in nodes), "all meet")


class Cluster:
    """The certificates of a cluster, and the nodes started with them."""

    def __init__(
        self, folder: str | Path, names: Sequence[str], settings: Settings = None, cluster_id: str = "bench"
    ) -> None:
        """`names` lists all nodes that will ever run; the first, and each `NAME:coordinator`, is a coordinator.
        `settings` apply to every node."""
        self.folder, self.settings = folder, dict(settings or {})
        roles = [name.partition(":") for name in names]
        self.coordinators = {name for at, (name, _, role) in enumerate(roles) if at == 0 or role == "coordinator"}
        self.seed = ""
        self.directory = tempfile.mkdtemp(prefix="p2p-")
        self.processes: list[Process] = []
        self.certificates = os.path.join(self.directory, "certs")
        command = [program(folder, "p2pctl"), "certs", "generate", "--out", self.certificates]
        command += ["--cluster-id", cluster_id]
        for name, _, _ in roles:
            command += ["--node", f"{name}:coordinator" if name in self.coordinators else name]
        # Keep the context that it writes away from the user's own.
        environment = {**os.environ, "XDG_CONFIG_HOME": self.directory}
        done = subprocess.run(command, capture_output=True, text=True, env=environment)
        if done.returncode != 0:
            raise Trouble(f"cannot create certificates: {done.stderr}")
        self.tls = ssl.create_default_context(cafile=self.certificate("ca"))
        self.tls.load_cert_chain(self.certificate("admin"), self.key("admin"))

    def as_admin(self, at: str | None = None) -> list[str]:
        """Returns the command of p2pctl as the admin on the node at `at`, by default the first coordinator."""
        return [program(self.folder, "p2pctl"), "--endpoint", at or self.seed, *self.tls_arguments("admin")]

    def attempt(self, *arguments: str, at: str | None = None) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*self.as_admin(at), *arguments], capture_output=True, text=True, timeout=TIMEOUT)

    def p2pctl(self, *arguments: str, at: str | None = None) -> str:
        """Returns the output of an admin's command that must succeed."""
        done = self.attempt(*arguments, at=at)
        if done.returncode != 0:
            raise Trouble(f"p2pctl {' '.join(arguments[:2])} exited with {done.returncode}: {done.stderr.strip()}")
        return done.stdout.strip()

    def apply(self, policy: str, at: str | None = None) -> None:
        path = Path(self.directory, "policy.yaml")
        path.write_text(policy)
        self.p2pctl("policy", "apply", str(path), at=at)

    def await_serving(self, services: int = 1) -> None:
        wait_for(lambda: self.p2pctl("services", "list").split().count("serving") == services, "services", interval=0.5)

    def certificate(self, name: str) -> str:
        return os.path.join(self.certificates, f"{name}_cert.pem")

    def key(self, name: str) -> str:
        return os.path.join(self.certificates, f"{name}_key.pem")

    def tls_arguments(self, name: str) -> list[str]:
        return ["--ca", self.certificate("ca"), "--cert", self.certificate(name), "--key", self.key(name)]

    def start(
        self,
        name: str,
        binary: str | Path | None = None,
        cores: str | None = None,
        port: int | None = None,
        joins: bool = True,
        before: Sequence[str] = (),
        settings: Settings = None,
    ) -> Node:
        """Starts a node. The first one with `joins` is the seed of the others; a node without it joins no cluster.
        `before` is a prefix for its command, such as env(1). `settings` apply to this node only."""
        port = port or free_ports(1)[0]
        config = {
            "node_id": name,
            "coordinator_mode": name in self.coordinators,
            "bind_address": "127.0.0.1",
            "port": port,
            "advertise_addresses": [f"127.0.0.1:{port}"],
            "coordinator_addresses": [self.seed] if self.seed and joins else [],
            "ssl_cert_file": self.certificate(name),
            "ssl_key_file": self.key(name),
            "ssl_ca_cert_file": self.certificate("ca"),
            "state_directory": os.path.join(self.directory, name),
            **self.settings,
            **(settings or {}),
        }
        path = os.path.join(self.directory, f"{name}.yaml")
        with open(path, "w") as file:
            json.dump(config, file)  # JSON is YAML.
        command = [*before, binary or program(self.folder, "p2p-node"), "--config", path]
        node = Node(self, name, command, port, cores)
        self.processes.append(node)
        if joins:
            self.seed = self.seed or node.address
        return node

    def run(self, name: str, command: Sequence[str | Path], cores: str | None = None) -> Process:
        """Starts another process, which is killed with the cluster."""
        process = Process(name, command, os.path.join(self.directory, f"{name}.log"), cores)
        self.processes.append(process)
        return process

    def __enter__(self) -> Self:
        # SIGTERM must clean up, too.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes:
            if process.child.poll() is None:
                process.child.kill()
        for process in self.processes:
            process.child.wait()
        shutil.rmtree(self.directory, ignore_errors=True)
