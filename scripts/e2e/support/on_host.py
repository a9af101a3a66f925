"""An operator's commands on a host in a namespace."""

import json
import shlex
from collections.abc import Sequence
from typing import Any

from harness.host import Host


def refusal(host: Host, line: str) -> str:
    done = host.attempt(line)
    assert done.returncode != 0, done.stdout
    return done.stderr


def create_token(coordinator: Host, flags: str) -> str:
    return coordinator.run(f"p2pctl cluster join-token create {flags}")


def follow(host: Host, lines: Sequence[str]) -> None:
    """These hosts have no systemd, and nobody to type a passphrase."""
    for line in lines:
        if line == "systemctl stop p2p-node":
            host.stop("node")
        elif line == "systemctl start p2p-node":
            host.start_node()
        else:
            host.run(shlex.join(["sh", "-c", line + " --passphrase-file passphrase" * ("ca restore" in line)]))


def doctor_findings(host: Host) -> Any:
    return json.loads(host.attempt("p2pctl doctor -ojson").stdout)["items"]


def doctor_checks(host: Host) -> list[str]:
    return [finding["check"] for finding in doctor_findings(host)]
