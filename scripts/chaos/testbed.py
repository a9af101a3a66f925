"""Hosts on a bridge, each with a node and perhaps a service, and the faults that can befall them."""

import json
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from namespaces import SUBNET, add_host, create_bridge, drop
from nodes import Process
from released import run

SERVICE = "chaos.Store"
NODE_PORT, RELAY_PORT, SERVICE_PORT = 8001, 8002, 50051
WORKERS = 8


def descriptors() -> Any:
    from google.protobuf import descriptor_pb2

    files = descriptor_pb2.FileDescriptorSet()
    service = files.file.add(name="chaos.proto", package="chaos", message_type=[{"name": "M"}]).service.add(
        name="Store"
    )
    for method, level in ("Get", "NO_SIDE_EFFECTS"), ("Put", "IDEMPOTENCY_UNKNOWN"):
        service.method.add(
            name=method, input_type=".chaos.M", output_type=".chaos.M", options={"idempotency_level": level}
        )
    return files


def prepare(hosts: int) -> None:
    """Creates the bridge, and certificates in the current directory."""
    create_bridge()
    workers = " ".join(f"--node n{number}" for number in range(2, hosts + 1))
    run("sh", "-c", f"p2pctl certs generate --out . --node n1:coordinator {workers} 2>&1")
    Path("chaos.binpb").write_bytes(descriptors().SerializeToString())


class Host:
    """Host number 1 is the coordinator. Faults are context managers."""

    def __init__(self, number: int, zone: str, provides: bool, reflection: bool = False, distant: bool = False) -> None:
        self.name, self.ip = f"n{number}", f"{SUBNET}.{number}"
        self.enter = ["ip", "netns", "exec", self.name]
        self.processes: dict[str, Process] = {}
        add_host(self.name, self.ip)
        service = {"name": SERVICE, "upstream": f"http://127.0.0.1:{SERVICE_PORT}"}
        settings = {
            "node_id": self.name,
            "zone": zone,
            "coordinator_mode": number == 1,
            "coordinator_addresses": [f"{SUBNET}.1:{NODE_PORT}"] if number > 1 else [],
            "advertise_addresses": [f"{self.ip}:{RELAY_PORT if distant else NODE_PORT}"],
            "state_directory": self.name,
            "ssl_cert_file": f"{self.name}_cert.pem",
            "ssl_key_file": f"{self.name}_key.pem",
            "services": [service if reflection else service | {"descriptors": "chaos.binpb"}] if provides else [],
        }
        Path(f"{self.name}.yaml").write_text("".join(f"{key}: {json.dumps(it)}\n" for key, it in settings.items()))
        for program in ["relay"] * distant + ["grpc"] * provides + ["node"]:
            self.start(program)

    def run(self, line: str) -> str:
        return run(*self.enter, *line.split())

    def start(self, program: str) -> None:
        server = [sys.executable, str(Path(__file__).with_name("chaos_servers.py")), program, self.name]
        command = ["p2p-node", "--config", f"{self.name}.yaml"] if program == "node" else server
        self.processes[program] = Process(program, self.enter + command, f"{self.name}.{program}.log")

    @contextmanager
    def cut_from(self, other: "Host") -> Iterator[None]:
        table = f"cut_{self.name}_{other.name}"
        drop(self.name, table, f"ip saddr {other.ip}")
        drop(other.name, table, f"ip saddr {self.ip}")
        yield
        for host in self, other:
            host.run(f"nft delete table ip {table}")

    @contextmanager
    def forgotten(self, others: list["Host"]) -> Iterator[None]:
        """Drops the packets of the open connections to `others` for ever. New ones work."""
        for other in others:
            ports = re.findall(r":(\d+)\s+\S+:(\d+)", self.run(f"ss -Htn state established dst {other.ip}"))
            drop(self.name, "old", *(f"ip saddr {other.ip} tcp sport {far} tcp dport {own}" for own, far in ports))
            drop(other.name, "old", *(f"ip saddr {self.ip} tcp sport {own} tcp dport {far}" for own, far in ports))
        yield

    @contextmanager
    def frozen(self, *programs: str) -> Iterator[None]:
        for program in programs:
            self.processes[program].child.send_signal(signal.SIGSTOP)
        yield
        for program in programs:
            self.processes[program].child.send_signal(signal.SIGCONT)

    @contextmanager
    def stopped(self, program: str, how: signal.Signals = signal.SIGKILL) -> Iterator[None]:
        self.processes[program].stop(how)
        yield
        self.start(program)

    @contextmanager
    def returning_503(self) -> Iterator[None]:
        with self.stopped("grpc"):
            self.start("http503")
            yield
            self.processes["http503"].stop()
