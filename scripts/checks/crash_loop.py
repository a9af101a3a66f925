#!/usr/bin/env python3
"""Kills nodes with kill -9 under load, and checks that nothing acknowledged is lost and every file is readable.

Runs a coordinator and a worker. While callers revoke tokens and read the node's state, the coordinator is killed at a random
moment, sometimes together with the worker, and sometimes again during its restart. Each start is timed until /readyz returns
200. Then every revocation that was ever acknowledged must be listed. State is saved every 50 ms, so that saves are interrupted
as well as appends. After 100 rounds, the worker must know every revocation, too, and the next rounds use a new cluster, so that
all revocations fit into one response.

Exit code 1 if a revocation was lost, a file was unreadable, or a start took longer than --limit. Standard library only. With
debug binaries, a round takes about 0.7 s.
"""

import argparse
import http.client
import json
import os
import random
import shutil
import signal
import statistics
import tempfile
import threading
import time

from harness.nodes import Cluster, binaries
from harness.process import Trouble, free_ports, main_with, wait_for

SETTINGS = {"rate_limit_enabled": False, "state_autosave_interval": "50ms", "log_level": "warn"}
FRESH = 100
# Low enough that the revocations of 100 rounds fit into one response (10,000).
REVOCATIONS_MAX = 90
REVOKERS, READERS = 6, 2
# Phrases that no log may contain: about damage, panics, and inconsistent revocations.
TROUBLE = ("damaged", "panicked", "skipped revocations", "restored from an older copy", "revocations refused")


class Load:
    """The callers during one run of a node."""

    def __init__(self, cluster, port, numbers):
        self.cluster, self.port, self.numbers = cluster, port, numbers
        self.acknowledged, self.reads, self.stop = [], 0, False
        self.lock = threading.Lock()
        works = [self.revoke] * REVOKERS + [self.read] * READERS
        self.threads = [threading.Thread(target=self.until_the_end, args=(work,), daemon=True) for work in works]
        for thread in self.threads:
            thread.start()

    def until_the_end(self, work):
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=5, context=self.cluster.tls)
        try:
            while not self.stop and work(connection):
                pass
        except (OSError, http.client.HTTPException, ValueError):
            pass  # The node is gone, as it should be.
        connection.close()

    def revoke(self, connection):
        with self.lock:
            if not self.numbers:
                return False
            jti = self.numbers.pop()
        if "result" in rpc(connection, "p2p.v1.AuthService/RevokeToken", {"jti": jti}):
            with self.lock:
                self.acknowledged.append(jti)
        return True

    def read(self, connection):
        if "result" in rpc(connection, "p2p.v1.SystemService/GetInfo", {}):
            with self.lock:
                self.reads += 1
        return True

    def end(self):
        self.stop = True
        for thread in self.threads:
            thread.join()


def rpc(connection, method, parameters):
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters})
    connection.request("POST", "/rpc", body, {"content-type": "application/json"})
    answer = connection.getresponse()
    text = answer.read()
    return json.loads(text)


def listed(cluster, node):
    """Returns the names of all revocations that the node lists."""
    connection = http.client.HTTPSConnection("127.0.0.1", node.port, timeout=20, context=cluster.tls)
    answer = rpc(connection, "p2p.v1.AuthService/ListRevocations", {})
    connection.close()
    if "result" not in answer or answer["result"].get("truncated"):
        raise Trouble(f"{node.name}: no complete list of revocations: {str(answer)[:300]}")
    return {row["name"] for row in answer["result"].get("revocations", [])}


def kill(node):
    node.alive()
    node.forget_connection()
    os.kill(node.pid, signal.SIGKILL)
    node.child.wait()


def damaged(cluster, name):
    """Returns the node's files that were set aside, and the log lines about damage."""
    directory = os.path.join(cluster.directory, name)
    found = [file for file in os.listdir(directory) if ".corrupt-" in file]
    with open(os.path.join(cluster.directory, f"{name}.log"), errors="replace") as log:
        found += [line.strip() for line in log if any(word in line for word in TROUBLE)]
    return found


class Campaign:
    def __init__(self, folder, limit):
        self.folder, self.limit = folder, limit
        self.starts, self.acknowledged, self.reads, self.killed, self.early = [], 0, 0, 0, 0

    def start(self, cluster, name, port):
        begun = time.monotonic()
        node = cluster.start(name, port=port)
        wait_for(node.ready, f"{name} serves again", interval=0.005)
        took = time.monotonic() - begun
        self.starts.append(took)
        if took > self.limit:
            raise Trouble(f"{name} served only after {took:.2f} s (--limit {self.limit} s)")
        return node

    def run(self, rounds, first):
        """Runs several rounds with one cluster."""
        with Cluster(self.folder, ["c1", "w1"], SETTINGS) as cluster:
            ports = dict(zip(["c1", "w1"], free_ports(2), strict=True))
            nodes = {name: self.start(cluster, name, port) for name, port in ports.items()}
            acknowledged = set()
            for number in range(first, first + rounds):
                fresh = [f"r{number}-{each}" for each in range(REVOCATIONS_MAX)]
                load = Load(cluster, ports["c1"], fresh)
                time.sleep(random.uniform(0.005, 0.25))
                victims = ["c1"] if random.random() < 0.75 else ["c1", "w1"]
                for name in victims:
                    kill(nodes[name])
                load.end()
                acknowledged.update(load.acknowledged)
                self.acknowledged += len(load.acknowledged)
                self.reads += load.reads
                self.killed += len(victims)
                if random.random() < 0.2:
                    # Kill it again, before or just after it serves.
                    again = cluster.start("c1", port=ports["c1"])
                    time.sleep(random.uniform(0.0, 0.3))
                    kill(again)
                    self.early += 1
                for name in victims:
                    nodes[name] = self.start(cluster, name, ports[name])
                lost = acknowledged - listed(cluster, nodes["c1"])
                trouble = [f"{name}: {what}" for name in nodes for what in damaged(cluster, name)]
                if lost or trouble:
                    kept = tempfile.mkdtemp(prefix="p2p-crash-")
                    shutil.copytree(cluster.directory, kept, dirs_exist_ok=True)
                    raise Trouble(f"round {number}: lost {sorted(lost)[:5]} ({len(lost)}), damage {trouble[:5]}; state and logs are kept in {kept}")
                if (number + 1) % 25 == 0:
                    print(f"{number + 1} rounds, {self.acknowledged} revocations acknowledged, none lost", flush=True)
            wait_for(lambda: acknowledged <= listed(cluster, nodes["w1"]), "the worker knows all that is revoked", interval=0.2)


def run():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=int(os.environ.get("ROUNDS", 1000)), help="default 1000, or $ROUNDS")
    parser.add_argument("--limit", type=float, default=20, help="maximum seconds for a start (default 20)")
    parser.add_argument("--seed", type=int, help="random seed; the exact moments still depend on the machine")
    parser.add_argument("--binaries", type=os.path.abspath, metavar="DIR", help="default: build them in the release profile")
    arguments = parser.parse_args()
    random.seed(arguments.seed)
    folder = arguments.binaries or binaries(True)

    campaign, begun = Campaign(folder, arguments.limit), time.monotonic()
    for first in range(0, arguments.rounds, FRESH):
        campaign.run(min(FRESH, arguments.rounds - first), first)
    starts = sorted(campaign.starts)
    print(f"\n{arguments.rounds} rounds in {time.monotonic() - begun:.0f} s: {campaign.killed} nodes killed under load,")
    print(f"  {campaign.early} more during their start")
    print(f"  acknowledged    {campaign.acknowledged} revocations, and {campaign.reads} other calls")
    print("  lost            0   [0]")
    print("  unreadable      0 files   [0]")
    late = sum(1 for start in starts if start > 1)
    print(f"  serving again   median {statistics.median(starts):.3f} s, p99 {starts[int(len(starts) * 0.99)]:.3f} s,")
    print(f"                  max {starts[-1]:.3f} s, {late} of {len(starts)} above 1 s   [all < 1 s]")
    return 0


if __name__ == "__main__":
    main_with(run)
