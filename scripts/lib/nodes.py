"""Real nodes on loopback, for the scripts in the parent folder: certificates, processes, HTTPS. Standard library only.

A `Cluster` is a temporary directory with certificates, and the node processes started with it. At the end of its `with` block,
even after an exception, it kills all of them and removes the directory.
"""

import contextlib
import http.client
import itertools
import json
import os
import random
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
# Maximum seconds to wait for a start or a state.
PATIENCE = 30
# Clock ticks per second in /proc.
TICKS = os.sysconf("SC_CLK_TCK")
# Below the ephemeral range, where a connection or a bind to port 0 could take a port before its server listens.
PORTS = range(12_000, 18_000)
# Each worker of pytest-xdist has a share of its own.
WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
OWN_PORTS = PORTS[WORKER :: int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))]
UNUSED_PORTS = iter(random.sample(OWN_PORTS, len(OWN_PORTS)))


class Trouble(Exception):
    """An error that stops the script, with a message for its user."""


def binaries(build, *cargo_arguments):
    """Returns the folder of the release binaries, after building them if `build`."""
    if build:
        command = ["cargo", "build", "--release", "--locked", "-p", "p2p-node", "-p", "p2pctl", "-p", "p2p-traffic", *cargo_arguments]
        if subprocess.run(command, cwd=ROOT).returncode != 0:
            raise Trouble("the build failed")
    target = os.environ.get("CARGO_TARGET_DIR", os.path.join(ROOT, "target"))
    return os.path.join(os.path.abspath(target), "release")


def program(folder, *names):
    path = os.path.join(folder, *names)
    if not os.access(path, os.X_OK):
        raise Trouble(f"{path} is missing; run without --no-build")
    return path


def is_free(port: int) -> bool:
    with socket.socket() as probe, contextlib.suppress(OSError):
        probe.bind(("127.0.0.1", port))
        return True
    return False


def free_ports(count):
    """Returns `count` ports that are currently free, and that earlier calls have not returned."""
    ports = list(itertools.islice(filter(is_free, UNUSED_PORTS), count))
    if len(ports) < count:
        raise Trouble(f"no {count} unused ports are left from {PORTS.start} to {PORTS.stop}")
    return ports


def wait_for(condition, what, patience=PATIENCE, pause=0.02):
    """Calls `condition` until it returns something truthy, and returns that."""
    end = time.monotonic() + patience
    while True:
        found = condition()
        if found:
            return found
        if time.monotonic() > end:
            raise Trouble(f"not within {patience} s: {what}")
        time.sleep(pause)


class Process:
    """A child process whose output goes to a file."""

    def __init__(self, name, command, log, cores=None):
        if cores is not None:
            command = ["taskset", "-c", cores, *command]
        self.name, self.log = name, log
        with open(log, "ab") as output:
            # Where this process's output begins.
            self.log_start = output.tell()
            self.child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        self.pid = self.child.pid

    def alive(self):
        """Returns True, or raises an error with the end of the log."""
        if self.child.poll() is not None:
            with open(self.log, errors="replace") as log:
                raise Trouble(f"{self.name} has exited ({self.child.returncode}):\n{log.read()[-2000:]}")
        return True

    def stop(self, how=signal.SIGTERM, patience=30):
        if self.child.poll() is None:
            self.child.send_signal(how)
            try:
                self.child.wait(patience)
            except subprocess.TimeoutExpired:
                self.child.kill()
                self.child.wait()

    def cpu_seconds(self):
        """Returns the user and system time so far (proc(5): fields 14 and 15)."""
        with open(f"/proc/{self.pid}/stat") as stat:
            fields = stat.read().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / TICKS

    def rss_bytes(self):
        with open(f"/proc/{self.pid}/status") as status:
            line = next(line for line in status if line.startswith("VmRSS:"))
        return int(line.split()[1]) * 1024


class Node(Process):
    """A running node."""

    def __init__(self, cluster, name, command, port, cores):
        self.cluster, self.port, self.address = cluster, port, f"127.0.0.1:{port}"
        self.connection = None
        super().__init__(name, command, os.path.join(cluster.directory, f"{name}.log"), cores)

    def get(self, path, token=None):
        """Returns status and body, using a persistent connection with the admin's certificate, and `token` if given."""
        headers = {"authorization": f"Bearer {token}"} if token else {}
        for attempt in (1, 2):
            if self.connection is None:
                self.connection = http.client.HTTPSConnection(
                    "127.0.0.1", self.port, timeout=5, context=self.cluster.tls
                )
            try:
                self.connection.request("GET", path, headers=headers)
                answer = self.connection.getresponse()
                return answer.status, answer.read().decode()
            except (OSError, http.client.HTTPException):
                self.forget_connection()
                if attempt == 2:
                    raise
        raise AssertionError("unreachable")

    def forget_connection(self):
        if self.connection is not None:
            self.connection.close()
        self.connection = None

    def ready(self):
        self.alive()
        try:
            return self.get("/readyz")[0] == 200
        except (OSError, http.client.HTTPException):
            return False

    def states(self):
        """Returns the state of every member that this node knows, by node id."""
        status, body = self.get("/cluster/nodes")
        if status != 200:
            raise Trouble(f"{self.name}: /cluster/nodes answered {status}: {body}")
        return {item["node_id"]: item["state"] for item in json.loads(body)["items"]}

    def metrics_text(self):
        status, body = self.get("/metrics")
        if status != 200:
            raise Trouble(f"{self.name}: /metrics answered {status}")
        return body

    def metrics(self):
        """Returns all samples of /metrics, by name with labels."""
        samples = (line.rpartition(" ") for line in self.metrics_text().splitlines() if not line.startswith("#"))
        return {sample: float(value) for sample, _, value in samples}

    def metric(self, name, labels=""):
        """Returns the value of a sample of /metrics; 0 if it does not exist yet."""
        return self.metrics().get(name + labels, 0.0)


class Cluster:
    """The certificates of a cluster, and the nodes started with them."""

    def __init__(self, folder, names, settings=None, cluster_id="bench"):
        """`names` lists all nodes that will ever run; the first, and each `NAME:coordinator`, is a coordinator. `settings`
        apply to every node."""
        self.folder, self.settings = folder, settings or {}
        roles = [name.partition(":") for name in names]
        self.coordinators = {name for at, (name, _, role) in enumerate(roles) if at == 0 or role == "coordinator"}
        self.seed = None
        self.directory = tempfile.mkdtemp(prefix="p2p-")
        self.processes = []
        self.certificates = os.path.join(self.directory, "certs")
        command = [program(folder, "p2pctl"), "certs", "generate", "--out", self.certificates, "--cluster-id", cluster_id]
        for name, _, _ in roles:
            command += ["--node", f"{name}:coordinator" if name in self.coordinators else name]
        # Keep the context that it writes away from the user's own.
        environment = {**os.environ, "XDG_CONFIG_HOME": self.directory}
        made = subprocess.run(command, capture_output=True, text=True, env=environment)
        if made.returncode != 0:
            raise Trouble(f"cannot create certificates: {made.stderr}")
        self.tls = ssl.create_default_context(cafile=self.certificate("ca"))
        self.tls.load_cert_chain(self.certificate("admin"), self.key("admin"))

    def p2pctl(self, *arguments, at=None):
        """Runs p2pctl as the admin on the node at `at`, by default the first coordinator, and returns its output."""
        who = ["--endpoint", at or self.seed, *self.tls_arguments("admin")]
        done = subprocess.run([program(self.folder, "p2pctl"), *who, *arguments], capture_output=True, text=True, timeout=30)
        if done.returncode != 0:
            raise Trouble(f"p2pctl {' '.join(arguments[:2])} exited with {done.returncode}: {done.stderr.strip()}")
        return done.stdout.strip()

    def certificate(self, name):
        return os.path.join(self.certificates, f"{name}_cert.pem")

    def key(self, name):
        return os.path.join(self.certificates, f"{name}_key.pem")

    def tls_arguments(self, name):
        return ["--ca", self.certificate("ca"), "--cert", self.certificate(name), "--key", self.key(name)]

    def start(self, name, binary=None, cores=None, port=None, joins=True, before=(), settings=None):
        """Starts a node. The first one with `joins` is the seed of the others; one without it stays alone. `before` is a prefix
        for its command, such as env(1). `settings` apply to this node only."""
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

    def run(self, name, command, cores=None):
        """Starts another process, which is killed with the cluster."""
        process = Process(name, command, os.path.join(self.directory, f"{name}.log"), cores)
        self.processes.append(process)
        return process

    def __enter__(self):
        # SIGTERM must clean up, too.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        return self

    def __exit__(self, *_):
        for process in self.processes:
            if process.child.poll() is None:
                process.child.kill()
        for process in self.processes:
            process.child.wait()
        shutil.rmtree(self.directory, ignore_errors=True)


def main_with(run):
    """Runs a script. Errors and Ctrl-C end it with one line instead of a traceback."""
    try:
        sys.exit(run())
    except Trouble as trouble:
        sys.exit(f"{os.path.basename(sys.argv[0])}: {trouble}")
    except KeyboardInterrupt:
        sys.exit(130)
