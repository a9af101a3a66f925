#!/usr/bin/env python3
"""Sends malformed requests of all kinds to a node's port, and checks the responses.

- schemathesis: valid and invalid requests generated from the node's own OpenAPI document, as an admin and without
  credentials; each response must match the document
- h2load: 100 streams per connection, many short connections, large headers, HTTP/1.1, calls without a token
- http1: hand-made and mutated HTTP/1.1
- http2: hand-made and mutated frames, and invalid gRPC messages

Valid responses are 4xx (over HTTP/1.1 with problem+json), a gRPC status, or a closed connection; never a 5xx, nor INTERNAL
except where gRPC specifies it, nor a panic. At the end, no call may be in progress, memory may not have grown by more than
--grown megabytes, and the node must answer as before. Prints a line for each kind, and what was wrong. Exit code 1 if
anything was.

Needs python3 with venv, and a network for the first run, which installs schemathesis and h2 into a virtual environment in
target/fuzz_http. h2load (Debian: nghttp2-client) is skipped if it is missing. Takes some minutes after the build.
"""

import argparse
import os
import re
import shutil
import subprocess

from harness import released
from harness.nodes import Cluster, binaries, program
from harness.process import ROOT, Trouble, main_with, wait_for

# The checks that schemathesis applies to each response.
CHECKS = [
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
    "unsupported_method",
]
ECHO = "/p2p.v1.SystemService/Echo"


def schemathesis(bin_folder, cluster, node, who, arguments):
    """Runs schemathesis. Returns its summary, and what was wrong."""
    url = f"https://{node.address}"
    command = [os.path.join(bin_folder, "schemathesis"), "run", f"{url}/openapi.json", "--url", url,
               "--tls-verify", cluster.certificate("ca"), "--checks", ",".join(CHECKS), "--continue-on-failure",
               "--max-examples", str(arguments.examples), "--seed", str(arguments.seed),
               "--suppress-health-check", "all", "--request-timeout", "20", "--warnings", "off"]  # fmt: skip
    if who == "admin":
        command += ["--request-cert", cluster.certificate("admin"), "--request-cert-key", cluster.key("admin")]
    done = subprocess.run(command, cwd=cluster.directory, capture_output=True, text=True, timeout=600)
    said = [line.strip() for line in done.stdout.splitlines() if re.search(r"test cases?|generated|passed|failed", line)]
    wrong = [] if done.returncode == 0 else [done.stdout[-6000:] + done.stderr[-2000:]]
    return "; ".join(said[-2:]), wrong


def h2load(cluster, node, token):
    """Generates several loads that no sane client would."""
    if shutil.which("h2load") is None:
        yield "h2load", "skipped: not installed", []
        return
    data = os.path.join(cluster.directory, "body")
    with open(data, "w") as file:
        file.write('{"jsonrpc": "2.0", "method": "x"' * 50)
    bearer = ["-H", f"authorization: Bearer {token}"]
    for what, path, arguments in [
        ("100 streams each", "/livez", ["-n20000", "-c20", "-m100"]),
        ("a window of 16 KiB, larger responses", "/metrics", ["-n500", "-c20", "-m50", "-w14", "-W14"]),
        ("a connection per request", "/livez", ["-n300", "-c300", "-m1"]),
        ("HTTP/1.1", "/cluster/nodes", ["-n5000", "-c20", "--h1", *bearer]),
        ("headers of 60 KiB", "/health", ["-n500", "-c10", "-m10", "-H", "x-large: " + "x" * 60_000]),
        ("headers of 70 KiB", "/health", ["-n200", "-c10", "-m10", "-H", "x-large: " + "x" * 70_000]),
        ("invalid JSON", "/rpc", ["-n5000", "-c20", "-m50", "-d", data, "-H", "content-type: application/json", *bearer]),
        ("invalid JSON without credentials", "/rpc", ["-n5000", "-c20", "-m50", "-d", data, "-H", "content-type: application/json"]),
        ("invalid gRPC", ECHO, ["-n5000", "-c20", "-m50", "-d", data, "-H", "content-type: application/grpc", *bearer]),
        ("invalid tokens", "/health", ["-n5000", "-c20", "-m50", "-H", "authorization: Bearer a.b.c"]),
    ]:
        command = ["h2load", *arguments, "-T", "30", "-N", "30", f"https://{node.address}{path}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
        codes = re.search(r"status codes: .*", done.stdout)
        requests = re.search(r"requests: .*", done.stdout)
        if not codes:
            yield f"h2load, {what}", "no figures", [done.stdout[-500:] + done.stderr[-500:]]
            continue
        server_errors = int(re.search(r"(\d+) 5xx", codes[0])[1])
        wrong = [f"{server_errors} server errors"] if server_errors else []
        yield f"h2load, {what}", f"{requests[0].split(': ')[1]}: {codes[0].split(': ')[1]}", wrong


def raw(bin_folder, cluster, node, kind, token, arguments):
    """Runs scripts/lib/malformed.py with the virtual environment's Python."""
    command = [os.path.join(bin_folder, "python"), os.path.join(ROOT, "scripts", "lib", "malformed.py"), kind, node.address,
               cluster.certificate("ca"), str(arguments.seed), str(arguments.mutations)]  # fmt: skip
    environment = {**os.environ, "TOKEN": token}
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, env=environment)
    if done.returncode not in (0, 1):
        raise Trouble(f"{kind} exited with {done.returncode}:\n{done.stderr[-3000:]}")
    said, *wrong = done.stdout.splitlines()
    return said, wrong


def aftermath(node, before, arguments):
    """Checks what must hold at the end."""
    node.forget_connection()
    node.await_ready()
    quiet = lambda: (found := node.metrics())["p2p_calls_under_way"] == 0 and found["p2p_connections"] <= 4 and found  # noqa: E731
    after = wait_for(quiet, f"{node.name} is idle", timeout=40, interval=0.5)
    grown = (node.rss_bytes() - before) / 1e6
    with open(node.log, errors="replace") as log:
        text = log.read()
    wrong = [line for line in text.splitlines() if "panicked" in line][:5]
    panics = sum(value for name, value in after.items() if name.startswith("p2p_panics"))
    if panics:
        wrong.append(f"{panics:.0f} panics were counted")
    if grown > arguments.grown:
        wrong.append(f"memory has grown by {grown:.1f} MB")
    return f"no call in progress, {after['p2p_connections']:.0f} connections, memory {grown:+.1f} MB, {panics:.0f} panics", wrong


def run():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--examples", type=int, default=100, help="requests by schemathesis for each operation (default 100)")
    parser.add_argument("--mutations", type=int, default=2000, help="mutated inputs of each kind (default 2000)")
    parser.add_argument("--seed", type=int, default=1, help="random seed (default 1)")
    parser.add_argument("--grown", type=float, default=40, help="maximum growth of the node's memory in megabytes (default 40)")
    parser.add_argument("--only", choices=["schemathesis", "h2load", "http1", "http2"], help="run only this kind")
    parser.add_argument("--binaries", type=os.path.abspath, metavar="DIR", help="default: build them in the release profile")
    arguments = parser.parse_args()

    bin_folder = released.install_from_pypi(released.TARGET / "fuzz_http/venv", "schemathesis", "h2")
    folder = arguments.binaries or binaries(True, "--bins", "--example", "greeter")
    chosen = lambda kind: arguments.only in (None, kind)  # noqa: E731
    # With rate limits, the node would refuse almost all of it.
    settings = {"rate_limit_enabled": False, "authentication_failures_max": 0}
    bad = 0

    def told(what, said, wrong):
        nonlocal bad
        bad += len(wrong)
        print(f"{'FAIL' if wrong else 'PASS'}  {what}: {said}", flush=True)
        for each in wrong[:20]:
            print(f"      {each}", flush=True)

    with Cluster(folder, ["entry", "provider"], settings) as cluster:
        entry = cluster.start("entry")
        provider = cluster.start("provider", program(folder, "examples", "greeter"))
        for node in (entry, provider):
            node.await_ready()
        wait_for(lambda: len(entry.states()) == 2, "both nodes know each other")
        token = cluster.p2pctl("token", "issue", "--subject", "fuzz", "--scope", "demo.*", "--scope", "p2p.v1.SystemService/*")
        before = entry.rss_bytes()
        if chosen("schemathesis"):
            for who in ("admin", "stranger"):
                told(f"schemathesis as {who}", *schemathesis(bin_folder, cluster, entry, who, arguments))
        if chosen("h2load"):
            for result in h2load(cluster, entry, token):
                told(*result)
        for kind in filter(chosen, ("http1", "http2")):
            told(kind, *raw(bin_folder, cluster, entry, kind, token, arguments))
        told("at the end", *aftermath(entry, before, arguments))
        provider.alive()
    return 1 if bad else 0


if __name__ == "__main__":
    main_with(run)
