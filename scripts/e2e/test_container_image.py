"""The configuration file and the health check of the container image."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from harness import namespaces
from harness.process import ROOT, wait_for


def check_image_health(variable, *arguments):
    """Runs the image's health check below a first process that has the container's arguments, as `--init` does."""
    script = Path(ROOT, "deploy/healthcheck.sh")
    command = namespaces.isolate("sh", "-c", '"$0" || exit', script, *arguments)
    return subprocess.run(command, env=os.environ | {"P2PNODE_LISTEN_SOCKET": variable}, capture_output=True, text=True)


@pytest.mark.smoke
def test_the_file_of_the_image_needs_only_a_token_and_a_volume(new_cluster, binaries):
    def start_container(*sets):
        text = Path(ROOT, "config/container.yaml").read_text()
        Path("container.yaml").write_text(text.replace("/var/lib/p2p-node", "volume"))
        sets = "state_directory=volume", "listen_socket=node.sock", "join_token_file=token", "outbound_only=true", *sets
        command = [binaries / "p2p-node", "--config=container.yaml", "--set=port=0", "--set=bind_address=127.0.0.1"]
        return cluster.run("container", [*command, *(f"--set={setting}" for setting in sets)])

    def health():
        command = ["p2pctl", "--endpoint", f"unix:{os.path.abspath('node.sock')}", "health", "--ready"]
        return subprocess.run(command, capture_output=True, text=True)

    cluster = new_cluster("c")
    coordinator = cluster.start("c").await_ready()
    cluster.p2pctl("policy", "default", "deny")
    Path("token").write_text(cluster.p2pctl("cluster", "join-token", "create", "--node=007"))
    lost = start_container("coordinator_addresses=[127.0.0.1:1]")
    wait_for(lambda: lost.alive() and "waiting for the policy" in health().stdout, "a node without its cluster")
    assert health().returncode == 1
    lost.stop()
    Path("token").unlink()
    for _ in range(2):
        node = start_container()
        wait_for(lambda node=node: node.alive() and health().returncode == 0, "the container is healthy")
        wait_for(lambda: coordinator.states().get("007") == "alive", "it is a member")
        node.stop(signal.SIGTERM)


def test_the_health_check_of_the_image_follows_the_socket(new_cluster):
    cluster = new_cluster("c")
    moved = f"{cluster.directory}/moved node.sock"
    absent = f"{cluster.directory}/absent.sock"
    cluster.start("c", settings={"listen_socket": moved}).await_ready()
    assert check_image_health(moved).returncode == 0
    assert check_image_health(absent).returncode != 0
    assert check_image_health(absent, "--set", f"listen_socket={moved}").returncode == 0
    assert check_image_health(absent, f"--set=listen_socket={moved}", "--set=zone=a").returncode == 0
    without_socket = check_image_health(moved, "--set", "listen_socket=")
    assert without_socket.returncode == 1
    assert "set P2PNODE_LISTEN_SOCKET" in without_socket.stderr
