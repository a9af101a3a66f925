"""Nodes that a user starts in a folder, with a file of their own."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.nodes import Cluster
from harness.process import Process, free_ports, wait_for


@contextmanager
def coordinator(binaries: Path, folder: Path) -> Iterator[None]:
    """Runs the folder's coordinator.yaml during the block."""
    command: list[str | Path] = [binaries / "p2p-node", "--config", "coordinator.yaml"]
    with (folder / "log").open("w") as log, subprocess.Popen(command, cwd=folder, stderr=log) as node:
        try:
            wait_for(lambda: "listening" in (folder / "log").read_text(), "the node listens")
            yield
        finally:
            node.terminate()


def start_in_folder(cluster: Cluster, folder: Path, config: str, *settings: str) -> tuple[Process, str]:
    """Starts a node in `folder`, and returns it with its address."""
    port = free_ports(1)[0]
    flags = [f"--set={setting}" for setting in (f"port={port}", "bind_address=127.0.0.1", *settings)]
    node = cluster.run(f"node-{port}", ["env", "-C", folder, "p2p-node", "--config", config, *flags])
    node.await_output("listening")
    return node, f"127.0.0.1:{port}"
