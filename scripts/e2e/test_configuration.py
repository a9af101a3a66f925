"""A node's file: `--check`, `config set`, and moving a registration into it."""

import json
import subprocess
import threading
from contextlib import suppress
from pathlib import Path
from urllib.request import urlopen

import pytest

from harness.process import Trouble, run, wait_for

from .support.server import serve_http


@pytest.mark.namespaces
def test_the_check_refuses_a_full_disk_on_which_the_node_goes_on(new_cluster, stack):
    def check():
        return subprocess.run(["p2p-node", "--config", "c.yaml", "--check"], capture_output=True, text=True)

    cluster = new_cluster("c")
    run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=512k,mode=700", "tmpfs", "c")
    stack.callback(run, "umount", "--lazy", Path("c").resolve())
    node = cluster.start("c").await_ready()
    assert check().returncode == 0
    with suppress(OSError):
        Path("c/filler").write_bytes(bytes(1 << 20))
    refused = check()
    assert (refused.returncode, f"the disk of {Path('c').resolve()} is full" in refused.stderr) == (78, True)
    cluster.p2pctl("config", "reload")
    node.stop()
    assert cluster.start("c").child.wait(30) == 1
    Path("c/filler").unlink()
    assert check().returncode == 0


@pytest.mark.namespaces
def test_an_edit_of_a_bind_mounted_file_fails_with_the_reason(new_cluster):
    new_cluster("c")
    Path("node.yaml").write_text("zone: a\n")
    run("mount", "--bind", "node.yaml", "node.yaml")
    output = subprocess.getoutput("p2pctl config set zone b --file node.yaml")
    run("umount", "node.yaml")
    assert "bind-mounted" in output and Path("node.yaml").read_text() == "zone: a\n"


@pytest.mark.smoke
def test_a_service_moves_into_the_configuration_without_a_failed_call(pair, stack):
    server = serve_http(stack)
    port = pair.offer("web", server, "http")
    done, statuses = threading.Event(), []

    def call():
        while not done.wait(0.01):
            statuses.append(None)
            statuses[-1] = urlopen(f"http://127.0.0.1:{port}/").status

    caller = threading.Thread(target=call)
    caller.start()
    stack.callback(done.set)
    entry = {"name": "web", "upstream": f"http://127.0.0.1:{server}", "protocol": "http"}
    reload = ["--file=provider.yaml", "--reload"]
    pair.cluster.p2pctl("config", "set", "services", json.dumps([entry]), *reload, at=pair.provider.address)
    assert "goes on providing it" in pair.services("deregister", "web", "--yes")
    count = len(statuses)
    wait_for(lambda: len(statuses) > count + 20 or not caller.is_alive(), "further calls")
    done.set()
    caller.join()
    assert set(statuses) == {200}

    with pytest.raises(Trouble, match="is in the configuration"):
        pair.services("deregister", "web", "--yes")
    pair.cluster.p2pctl("config", "unset", "services", *reload, at=pair.provider.address)
    pair.awaits("web", None)
