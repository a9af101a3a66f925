"""A mesh with audit logs, and calls to it with tokens of limited rights."""

import json
import shlex
import subprocess
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import grpc

from harness.nodes import Cluster
from harness.process import wait_for

from .mesh import Mesh
from .server import serve_files


class Team(Mesh):
    """A coordinator, and a worker that provides shop-api and billing."""

    def __init__(self, new_cluster: Callable[..., Cluster], binary: Path | None = None, **settings: object) -> None:
        cluster = new_cluster("c1", "w1", rate_limit_enabled=False)
        super().__init__(cluster)
        self.port = serve_files(cluster)
        upstream = {"upstream": f"http://127.0.0.1:{self.port}", "protocol": "http"}
        self.socket = f"unix:{cluster.directory}/w1.sock"
        settings |= {"services": [upstream | {"name": name} for name in ("shop-api", "billing")]}
        settings |= {"audit_log": "w1.audit", "listen_socket": self.socket.removeprefix("unix:")}
        self.c1 = self.start("c1", {"audit_log": "c1.audit", "ssl_ca_key_file": cluster.key("ca")})
        self.w1 = self.start("w1", settings, binary)
        cluster.await_serving(2)

    def issue(self, flags: str) -> str:
        token = self.cluster.p2pctl("token", "issue", "--subject=ci", *shlex.split(flags))
        wait_for(lambda: self.w1.get("/livez", token)[0] == 200, "w1 knows the signing key")
        return token

    def command(self, token: str, line: str, at: str | None = None) -> list[str]:
        who = [f"--endpoint={at or self.c1.address}", "--ca=certs/ca_cert.pem", f"--token={token}"]
        return ["p2pctl", *who, *shlex.split(line)]

    def expect(self, code: int, token: str, line: str, at: str | None = None) -> str:
        done = subprocess.run(self.command(token, line, at), capture_output=True, text=True, timeout=60)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def status(self, token: str, method: str, request: bytes = b"", *metadata: tuple[str, str]) -> Any:
        credentials = grpc.ssl_channel_credentials(Path("certs/ca_cert.pem").read_bytes())
        with grpc.secure_channel(self.c1.address, credentials) as channel:
            headers = [("authorization", f"Bearer {token}"), *metadata]
            try:
                next(channel.unary_stream(f"/{method}")(request, metadata=headers, timeout=5), None)
            except grpc.RpcError as error:
                return error.code()
            return grpc.StatusCode.OK

    def admits(self, *arguments: Any) -> bool:
        return bool(self.status(*arguments) != grpc.StatusCode.PERMISSION_DENIED)

    def admits_json(self, token: str, method: str) -> bool:
        with closing(HTTPSConnection(self.c1.address, context=self.cluster.tls)) as connection:
            headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
            connection.request("POST", "/rpc", json.dumps({"jsonrpc": "2.0", "id": 1, "method": method}), headers)
            response = connection.getresponse()
            return response.status != 403 and "DENIED" not in str(json.load(response).get("error"))


def audited(node: str, action: str) -> list[Any]:
    def lines() -> list[Any]:
        return [json.loads(line) for line in Path(f"{node}.audit").read_text().splitlines() if f'/{action}"' in line]

    return wait_for(lines, f"the audit line of {action}")
