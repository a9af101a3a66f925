"""Commands with an access token instead of the admin's certificate, and a mesh that issues such tokens."""

import os
import subprocess
from collections.abc import Callable

from harness.nodes import Cluster
from harness.process import wait_for

from .mesh import OUTBOUND_ONLY, Mesh


def issue(cluster: Cluster, *flags: str, subject: str = "ci") -> str:
    return cluster.p2pctl("token", "issue", f"--subject={subject}", *flags)


def with_token(cluster: Cluster, token: str, line: str, at: str | None = None) -> subprocess.CompletedProcess[str]:
    command = ["p2pctl", f"--endpoint={at or cluster.seed}", "--ca=certs/ca_cert.pem", *line.split()]
    return subprocess.run(command, env=os.environ | {"P2PCTL_TOKEN": token}, capture_output=True, text=True, timeout=60)


def start_with_outbound_workers(new_cluster: Callable[..., Cluster]) -> Mesh:
    """The coordinator c, which relays for the outbound-only workers w and x."""
    mesh = Mesh(new_cluster("c", "w", "x", rate_limit_enabled=False))
    coordinator = mesh.start("c", {"ssl_ca_key_file": mesh.cluster.key("ca")})
    for name in "wx":
        mesh.start(name, OUTBOUND_ONLY)
    wait_for(lambda: list(coordinator.states().values()) == ["alive"] * 3, "all meet")
    return mesh
