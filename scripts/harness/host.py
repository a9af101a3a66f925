"""One host: its network, its own /etc/p2p and /etc/hosts, and the processes that a service manager would run."""

import http.client
import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any

from harness import namespaces, root_helper
from harness.process import Process, Trouble, run, wait_for
from harness.service_manager import ServiceManager

USERS = ["p2p", "shop", "report", "intern", "dba", "prometheus"]
DISK = {"etc": "/etc/p2p", "state": "/var/lib/p2p-node"}
FOLDERS = DISK | {"run": "/run/p2p"}
FILES = {"hosts": "/etc/hosts", "p2p-host.sock": root_helper.SOCKET}
INSTALLED = "/usr/local/sbin"
# Programs may lie in root's home. This gives no rights at a listener or socket.
MAY_READ = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]


def install(program: Path, name: str) -> None:
    """Puts `program` on every user's PATH, for the hosts that are added afterwards."""
    Path(INSTALLED, name).touch()
    run("mount", "--bind", "-oro", program, Path(INSTALLED, name))


def prepare_hosts(binaries: Path) -> None:
    """Adds the users and programs of all hosts, in overlays that leave this machine's files alone."""
    namespaces.create_bridge()
    run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    for number, folder in enumerate(["/etc", "/var/lib", INSTALLED]):
        layer = f"/run/overlay{number}"
        run("mkdir", "-p", f"{layer}/upper", f"{layer}/work")
        run(
            "mount", "-t", "overlay", f"-olowerdir={folder},upperdir={layer}/upper,workdir={layer}/work", "none", folder
        )
    for user in USERS:
        run("sh", "-c", f"id {user} 2>&1 || useradd --system --user-group --no-log-init {user}")
    run("mkdir", "-p", *FOLDERS.values())
    Path(root_helper.SOCKET).touch()
    for name in "p2p-node", "p2pctl":
        install(binaries / name, name)
    os.environ["PATH"] = f"{INSTALLED}:{os.environ['PATH']}"


class Host:
    def __init__(self, name: str, number: int, behind_nat: bool = False, beside: "Host | None" = None) -> None:
        self.name = name
        self.address = f"{namespaces.SUBNET}.{number}"
        self.behind_nat = behind_nat or beside is not None
        self.folder = Path(name).resolve()
        self.processes: dict[str, Process] = {}
        if beside:
            namespaces.add_host_behind(f"nat-{beside.name}", name, number)
        else:
            namespaces.add_host(f"nat-{name}" if behind_nat else name, self.address)
        if behind_nat:
            namespaces.add_host_behind(f"nat-{name}", name)
        run("mkdir", "-p", *(self.folder / own for own in FOLDERS))
        shutil.chown(self.folder / "run", "p2p", "p2p")
        self.manager = ServiceManager(self.folder / "notify")
        shutil.copy("/etc/hosts", self.folder)
        root_helper.serve(self.folder / "p2p-host.sock", lambda: self.as_user("root"))
        mounts = "".join(f"mount --bind {name}/{own} {path} && " for own, path in (FOLDERS | FILES).items())
        script = f"{mounts} hostname {name} && echo ready && exec sleep infinity"
        boot = ["ip", "netns", "exec", name, "unshare", "--uts", "sh", "-c", script]
        self.processes["init"] = Process(name, boot, self.folder / "init.log")
        self.await_output("init", "ready")

    def as_user(self, user: str) -> list[str]:
        enter = ["nsenter", f"--target={self.processes['init'].pid}", "--net", "--mount", "--uts"]
        environment = ["env", f"--chdir={self.folder}", f"HOME={self.folder}", f"XDG_CONFIG_HOME={self.folder}/{user}"]
        become = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        return [*enter, *environment, *become, *(MAY_READ if user != "p2p" else [])]

    def attempt(self, line: str, user: str = "root") -> subprocess.CompletedProcess[str]:
        command = [*self.as_user(user), "timeout", "90", *shlex.split(line)]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        if line.startswith("p2pctl"):
            with (self.folder / "p2pctl.log").open("a") as log:
                log.write(done.stdout + done.stderr)
        return done

    def run(self, line: str, user: str = "root") -> str:
        done = self.attempt(line, user)
        if done.returncode != 0:
            raise Trouble(f"{self.name}$ {line}\nexit code {done.returncode}: {done.stdout}{done.stderr}")
        return done.stdout.strip()

    def start(self, name: str, line: str, user: str, ready: str = "") -> Process:
        """Starts a process, and waits until it prints `ready`. A Python file lies beside the running script."""
        program, *arguments = shlex.split(line)
        executable = [sys.executable, str(Path(sys.argv[0]).parent / program)] if program.endswith(".py") else [program]
        command = [*self.as_user(user), *executable, *arguments]
        self.processes[name] = Process(f"{name} on {self.name}", command, self.folder / f"{name}.log")
        self.await_output(name, ready)
        return self.processes[name]

    def await_output(self, name: str, text: str) -> None:
        process = self.processes[name]
        log = Path(process.log)
        wait_for(
            lambda: process.alive() and text.encode() in log.read_bytes()[process.log_start :],
            f"{process.name} prints {text!r}",
            interval=0.1,
        )

    def stop(self, name: str, how: signal.Signals = signal.SIGTERM) -> None:
        self.processes.pop(name).stop(how)
        if name == "node":
            self.manager.close()

    def power_off(self) -> None:
        for name in reversed(list(self.processes)):
            self.stop(name, signal.SIGKILL)

    def go_offline(self, seconds: float) -> None:
        port = f"to-{'nat-' * self.behind_nat}{self.name}"
        run("ip", "link", "set", port, "nomaster")
        time.sleep(seconds)
        run("ip", "link", "set", port, "master", "internet")

    def configure(self, **settings: object) -> None:
        for key, value in settings.items():
            self.run(f"p2pctl config set {key} {shlex.quote(value if isinstance(value, str) else json.dumps(value))}")

    def set_up(self, **settings: object) -> None:
        """Configures the node with its files of `certs generate --out .`, which is quicker than a join."""
        files = {"cert": f"{self.name}_cert.pem", "key": f"{self.name}_key.pem", "ca_cert": "ca_cert.pem"}
        files |= {"ca_key": "ca_key.pem"} if settings.get("coordinator_mode") else {}
        run("cp", "-p", *files.values(), self.folder / "etc")
        own = {"node_id": self.name, "listen_socket": "/run/p2p/node.sock"}
        own |= {f"ssl_{kind}_file": f"/etc/p2p/{name}" for kind, name in files.items()}
        (self.folder / "etc/node.yaml").write_text(json.dumps(own | settings))
        run("chown", "-R", "p2p:", *DISK, cwd=self.folder)

    def init(self) -> None:
        self.run(f"p2pctl init --cluster-id shop --node {self.name} --advertise {self.address}")

    def join_command(self, coordinator: "Host") -> str:
        return f"p2pctl join {coordinator.run(f'p2pctl cluster join-token create --node {self.name}')}"

    def start_node(self, program: str = "p2p-node", ready: str = " listening ") -> None:
        line = f"{program} --config /etc/p2p/node.yaml --set state_directory=/var/lib/p2p-node"
        self.start("node", f"{shlex.join(self.manager.environment)} {line}", "p2p", ready)

    def restart_node(self) -> None:
        self.manager.stop_for_restart(self.processes["node"])
        self.manager.start_again(self.processes["node"])
        self.await_output("node", " listening ")

    def take_snapshot(self) -> None:
        node = self.processes["node"].child
        node.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, node.pid, os.WSTOPPED)
        run("tar", "-cf", "snapshot.tar", *DISK, cwd=self.folder)
        node.send_signal(signal.SIGCONT)

    def restore_snapshot(self) -> None:
        self.stop("node", signal.SIGKILL)
        run("find", *DISK, "-mindepth", "1", "-delete", cwd=self.folder)
        run("tar", "-xf", "snapshot.tar", cwd=self.folder)
        self.start_node()

    def get(self, path: str) -> str:
        """Requests a path from the node, over its Unix socket."""
        with closing(http.client.HTTPConnection("localhost")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(10)
            connection.sock.connect(f"{self.name}/run/node.sock")
            connection.request("GET", path)
            response = connection.getresponse()
            if response.status != 200:
                raise Trouble(f"{self.name}: {path} responds {response.status}: {response.read()!r}")
            return response.read().decode()

    def members(self) -> dict[str, Any]:
        return {item["node_id"]: item for item in json.loads(self.get("/cluster/nodes"))["items"]}

    def metrics(self) -> dict[str, float]:
        samples = (line.rpartition(" ") for line in self.get("/metrics").splitlines() if not line.startswith("#"))
        return {series: float(value) for series, _, value in samples}

    def certificate_expiry(self) -> float:
        return self.metrics()["p2p_certificate_expiry_timestamp_seconds"]
