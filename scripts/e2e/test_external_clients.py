"""The examples of docs/calling.md, with one name at two nodes. Each runs eight loops, and prints a line per call."""

import json
import os
import re
import signal
import sys
import time
from functools import partial
from pathlib import Path

import grpc
import pytest

from harness import servers
from harness.process import ROOT, run, wait_for

from .support.server import serve_grpc

PAGE = Path(ROOT, "docs/calling.md").read_text()
NAME = "mesh.shop.example"
ENTRIES = {"entry-1": "127.0.0.2", "entry-2": "127.0.0.3"}
PYTHON = """
import grpc, os, threading
token = os.environ["TOKEN"]
%s
def loop():
    while True:
        channel.unary_unary("/shop.Prices/Ask")(b"", timeout=20)
        os.write(1, b"served\\n")
for _ in range(8): threading.Thread(target=loop).start()
"""
GO = """
package main
import ("context"; "fmt"; "os"; "time"; "google.golang.org/grpc"; "google.golang.org/grpc/credentials"
    "google.golang.org/grpc/keepalive"
    "google.golang.org/grpc/metadata"; "google.golang.org/protobuf/types/known/emptypb")
func main() {
    token := os.Getenv("TOKEN")
    %s
    if err != nil { panic(err) }
    for i := 0; i < 8; i++ { go func() { for {
        if err := conn.Invoke(ctx, "/shop.Prices/Ask", &emptypb.Empty{}, &emptypb.Empty{}); err != nil { panic(err) }
        fmt.Println("served")
    } }() }
    select {}
}
"""
JS = """
const grpc = require("@grpc/grpc-js"), Prices = grpc.Client, token = process.env.TOKEN;
%s
const loop = () => client.makeUnaryRequest("/shop.Prices/Ask", it => it, it => it, Buffer.alloc(0), metadata, error => {
  if (error) throw error;
  console.log("served");
  loop();
});
for (let i = 0; i < 8; i++) loop();
"""


@pytest.fixture(params=["python", *(pytest.param(language, marks=pytest.mark.heavy) for language in ("go", "js"))])
def client(request, tmp_path, stack):
    """The command of a client that trusts public.pem in `tmp_path`. Fixtures can still reach the network."""
    language = request.param
    source = tmp_path / f"Client.{language}"
    example = re.search(f"```{language}\n(.*?)```", PAGE, re.DOTALL)[1]
    if language == "go":
        # Debian's grpc-go predates NewClient. With a dns:/// target, Dial does the same.
        example = example.replace("grpc.NewClient(", "grpc.Dial(")
    source.write_text({"python": PYTHON, "go": GO, "js": JS}[language] % example)
    new = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={NAME} -addext subjectAltName=DNS:{NAME}"
    run("sh", "-c", f"{new} -keyout public.key -out public.pem 2>&1", cwd=tmp_path)
    trusting = ["env", f"GRPC_DEFAULT_SSL_ROOTS_FILE_PATH={tmp_path}/public.pem", "GRPC_VERBOSITY=NONE"]
    if language == "python":
        return [*trusting, sys.executable, source]
    if language == "js":
        modules = servers.TOOLS / "grpc-js/node_modules"
        if not (modules / "@grpc/grpc-js").exists():
            servers.install_from_npm(modules.parent, ["@grpc/grpc-js@1.14.7"])
        return [*trusting, f"NODE_PATH={modules}", "node", source]
    run(servers.install_grpc_go(tmp_path), "build", source, cwd=tmp_path)
    return ["env", f"SSL_CERT_FILE={tmp_path}/public.pem", tmp_path / "Client"]


def serve_prices(stack):
    """Returns its port, and a list that gets the entry node of each call."""
    entered = []

    def respond(_request, context):
        entered.append(dict(context.invocation_metadata())["p2p-entry-node"])
        # Calls are in flight whenever a node stops.
        time.sleep(0.02)
        return b""

    return serve_grpc(stack, {"shop.Prices/Ask": respond}, workers=10), entered


def start_cluster(new_cluster, tmp_path, stack):
    """Returns the cluster, the entry nodes of its calls so far, and a function that starts such a node."""
    cluster = new_cluster("provider", *ENTRIES)
    Path("hosts").write_text("".join(f"{ip} {NAME}\n" for ip in ENTRIES.values()))
    run("mount", "--bind", "hosts", "/etc/hosts")
    port, entered = serve_prices(stack)
    service = {"name": "shop.Prices", "upstream": f"http://127.0.0.1:{port}"}
    wait_for(cluster.start("provider", settings={"services": [service]}).ready, "the provider is ready")
    cluster.p2pctl("policy", "allow", "shop.Prices", "--caller=till", "--providers=provider")
    os.environ["TOKEN"] = cluster.p2pctl("token", "issue", "--subject=till", "--scope=shop.Prices/*", "--ttl=30d")

    def start(name):
        public = {"public_cert_file": f"{tmp_path}/public.pem", "public_key_file": f"{tmp_path}/public.key"}
        address = {"bind_address": ENTRIES[name], "advertise_addresses": [ENTRIES[name]]}
        node = cluster.start(name, port=8001, settings=public | address)
        retrying = ["curl", "-sf", "--retry", "30", "--retry-delay", "1", "--retry-all-errors"]
        at = ["--cacert", public["public_cert_file"], "--resolve", f"{NAME}:8001:{ENTRIES[name]}"]
        run(*retrying, *at, f"https://{NAME}:8001/readyz")
        return node

    return cluster, entered, start


@pytest.mark.smoke
@pytest.mark.namespaces
def test_a_client_without_a_node_loses_no_call_when_its_node_stops(client, new_cluster, binaries, tmp_path, stack):
    cluster, entered, start = start_cluster(new_cluster, tmp_path, stack)

    def has_served(count):
        lines = Path("client.log").read_text().split("\n")[:-1]
        assert [line for line in lines if line != "served"] == []
        return len(lines) >= count

    nodes = {name: start(name) for name in ENTRIES}
    cluster.run("client", client)
    wait_for(lambda: has_served(50), "the first calls", 60)
    for _ in range(4):
        # After a refused connection, a client waits a second or more before it dials that node again.
        wait_for(lambda: set(entered[-20:]) == set(ENTRIES), "both nodes are used")
        used = entered[-1]
        nodes[used].stop()
        wait_for(partial(has_served, len(entered) + 50), "calls at the other node")
        assert entered[-1] != used
        nodes[used] = start(used)


@pytest.mark.namespaces
@pytest.mark.parametrize("client", ["python"], indirect=True)
@pytest.mark.parametrize("fault", ["vanishes", pytest.param("is cut off", marks=pytest.mark.heavy), "deploy"])
def test_the_python_examples_outlast_a_fault(client, fault, new_cluster, tmp_path, stack):
    cluster, entered, start = start_cluster(new_cluster, tmp_path, stack)
    lost, _other = map(start, ENTRIES)
    os.environ["GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"] = f"{tmp_path}/public.pem"
    example = {"grpc": grpc, "json": json, "token": os.environ["TOKEN"]}
    plain, with_checks = re.findall("```python\n(.*?)```", PAGE, re.DOTALL)
    exec(plain if fault == "vanishes" else plain + with_checks, example)
    start_call = partial(example["channel"].unary_unary("/shop.Prices/Ask").future, b"")
    wait_for(lambda: not start_call(timeout=5).exception() and set(entered) == set(ENTRIES), "both nodes are used")
    if fault == "deploy":
        cluster.p2pctl("services", "drain", "shop.Prices")
        call = start_call()
        cluster.p2pctl("services", "enable", "shop.Prices")
        assert call.result() == b""
        return
    if fault == "vanishes":
        lost.child.send_signal(signal.SIGSTOP)
    else:
        cluster.p2pctl("cluster", "evict", lost.name, "--yes")
    wait_for(lambda: not any(start_call(timeout=2).exception() for _ in range(6)), "the other node gets all calls", 40)
