#!/usr/bin/env python3
"""Measures what thousands of connections cost a node, both idle ones and ones that stall on purpose.

- idle: --connections clients with a certificate, each of which has made one call. Measures the node's memory per
  connection.
- stalled: as many clients without a certificate, from 100 addresses, which reconnect half a second after they are cut off.
  Meanwhile, a client at another address makes calls, each on a new connection, with and without a certificate. All of them
  must be answered. There are three runs: connections that stall before TLS, after it, within the request headers and during
  a call (a quarter each); all during a call; and all before a response that they do not read.

Runs in its own network namespace with these addresses, because connections from loopback addresses do not count towards the
limit per address. The node accepts as many connections as there are stalled ones, and has no rate limit, which would refuse
the calling client; all other settings are defaults. Two processes each need slightly more open files than --connections
(ulimit -n). Standard library only. Takes about four minutes after the build. Exit code 1 if a call failed.
"""

import argparse
import json
import os
import resource
import socket
import ssl
import statistics
import subprocess
import time

from harness import namespaces, released
from harness.nodes import Cluster, binaries, program
from harness.process import Trouble, main_with

# The node's address in the namespace, the first address of the stalling clients, and that of the calling
# client.
NODE, STALLING, CALLING = "10.99.0.1", "10.99.1.1", "10.99.200.1"


# Where clients stall: the load's name for it → words for the report.
POINTS = {"anywhere": "at four points", "call": "during a call", "answer": "before their response"}


def call(port, path, tls):
    """Makes a request on a new connection and returns its status."""
    plain = socket.create_connection((NODE, port), timeout=5, source_address=(CALLING, 0))
    with tls.wrap_socket(plain, server_hostname="localhost") as stream:
        stream.sendall(f"GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n".encode())
        head = stream.recv(4096)
        return int(head.split(b" ")[1]) if head else 0


def start(folder, cluster, name, **settings):
    cluster.settings = {"log_level": "info", "rate_limit_enabled": False, **settings}
    node = cluster.start(name, program(folder, "examples", "greeter"), joins=False).await_ready()
    node.forget_connection()
    return node


def driver(folder, cluster, address, *part):
    command = [program(folder, "examples", "bench"), *map(str, part), "--address", address, *cluster.tls_arguments("admin")]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def result(load, patience):
    out, err = load.communicate(timeout=patience)
    if load.returncode != 0:
        raise Trouble(f"the load exited with {load.returncode}: {err.strip()[-500:]}")
    return json.loads(out)


def idle(folder, cluster, count):
    node = start(folder, cluster, "idle", connections_max=count + 100)
    load = driver(folder, cluster, node.address, "idle", "--connections", count, "--pid", node.pid)
    found = result(load, 60 + count / 20)
    print(f"{found['connections']} idle connections: {found['bytes_each'] / 1e3:.1f} KB each   [<= 40]", flush=True)
    node.stop()


def stalled(folder, cluster, count, seconds, point):
    node = start(folder, cluster, point, bind_address="0.0.0.0", connections_max=count)
    stranger = ssl.create_default_context(cafile=cluster.certificate("ca"))
    callers = {"with a certificate": ("/cluster/nodes", cluster.tls), "as a stranger": ("/livez", stranger)}
    before = node.rss_bytes()
    load = driver(folder, cluster, f"{NODE}:{node.port}", "loris", "--at", point, "--connections", count, "--seconds", seconds,
                  "--source", STALLING)  # fmt: skip
    took, failures, most = {who: [] for who in callers}, [], 0
    end = time.monotonic() + seconds
    while time.monotonic() < end - 1:
        for who, (path, tls) in callers.items():
            began = time.monotonic()
            try:
                status = call(node.port, path, tls)
                if status != 200:
                    failures.append(f"{who}: {status}")
            except OSError as error:
                failures.append(f"{who}: {error}")
            took[who].append(time.monotonic() - began)
        most = max(most, node.rss_bytes())
        time.sleep(0.1)
    metrics = node.metrics()
    found = result(load, 60)
    print(f"{count} connections that stall {POINTS[point]} for {seconds:.0f} s, {found['most_open']} open at once, {found['cut_off']} cut off:")
    for who, times in took.items():
        times.sort()
        print(f"  calls {who}, each on a new connection: {len(times)}, p50 {statistics.median(times) * 1e3:.0f} ms, "
              f"p99 {times[int(len(times) * 0.99)] * 1e3:.0f} ms, max {times[-1] * 1e3:.0f} ms")  # fmt: skip
    print(f"  calls that failed: {len(failures)}   [0]")
    for each in failures[:5]:
        print(f"    {each}")
    print(f"  growth of the node's memory: {(most - before) / 1e6:.0f} MB at most")
    ended = {name.split('"')[1]: value for name, value in metrics.items() if name.startswith("p2p_connections_ended") and value}
    refused = {name.split('"')[1]: value for name, value in metrics.items() if name.startswith("p2p_connections_refused") and value}
    print(f"  ended: {ended}, refused: {refused}")
    node.alive()
    node.stop()
    return not failures


def run():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--connections", type=int, default=10_000, help="connections of each kind (default 10,000)")
    parser.add_argument("--seconds", type=float, default=40, help="seconds of stalling (default 40)")
    parser.add_argument("--only", choices=["idle", "stalled"], help="run only this part")
    parser.add_argument("--no-build", action="store_true", help="use existing release binaries")
    parser.add_argument("--debug", action="store_true", help="use existing debug binaries, to try the script rather than to measure")
    arguments = parser.parse_args()
    folder = (
        released.TARGET / "debug"
        if arguments.debug
        else binaries(not arguments.no_build, "--bins", "--example", "greeter", "--example", "bench")
    )
    if not namespaces.enter(f"{NODE}/16"):
        raise Trouble("this user may not create a network namespace, which this script needs; run it as root")
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if most < arguments.connections + 200:
        raise Trouble(f"the limit of open files (ulimit -n) is {most}, but {arguments.connections + 200} are needed")
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    print(f"load average {os.getloadavg()[0]:.1f} at the start, {len(os.sched_getaffinity(0))} cores\n")
    with Cluster(folder, ["idle", *(f"{point}:coordinator" for point in POINTS)]) as cluster:
        if arguments.only != "stalled":
            idle(folder, cluster, arguments.connections)
        points = [] if arguments.only == "idle" else POINTS
        well = [stalled(folder, cluster, arguments.connections, arguments.seconds, point) for point in points]
    return 0 if all(well) else 1


if __name__ == "__main__":
    main_with(run)
