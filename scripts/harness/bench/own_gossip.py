"""Measures many real nodes on loopback: how they find each other, what they send while idle, and how news spreads.

The times come from the nodes' logs, which are read afterwards, so that polling does not distort the measurement.
"""

import os
import random
import resource
import shutil
import signal
import statistics
import subprocess
import time

from harness.bench.members import MemberLog, count
from harness.namespaces import loopback
from harness.nodes import Cluster
from harness.process import Trouble, wait_for

# Seconds between two reads of the logs. This does not limit the precision, because the logs have timestamps.
PAUSE = 0.25
# The first port, below the system's ephemeral range, because there will be many outgoing connections.
FIRST_PORT = 10_000
# Memory needed for each node, and for both ends of each connection, in bytes.
NODE_ROOM, CONNECTION_ROOM = 32 << 20, 160 << 10
# Size of the IP and TCP headers of a packet on loopback, with timestamps.
HEADERS = 52
# Seconds between two changes.
CALM = 2
# Maximum seconds until a restarted node sees all others.
NEWCOMER_PATIENCE = 20
# With more nodes than this, polling is too slow to tell when the last one refused a token.
ASKED_AT_MOST = 16


def check_room(nodes):
    """Refuses more nodes than this machine can run."""
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    if files != resource.RLIM_INFINITY and files < 3 * nodes + 100:
        raise Trouble(f"{nodes} nodes are too many here: the limit of open files is {files}, but a process needs {3 * nodes + 100}")
    with open("/proc/meminfo") as memory:
        available = next(int(line.split()[1]) * 1024 for line in memory if line.startswith("MemAvailable:"))
    needed = nodes * NODE_ROOM + nodes * nodes * CONNECTION_ROOM
    if available < needed:
        raise Trouble(f"{nodes} nodes are too many here: {available >> 20} MiB of memory are free, but {needed >> 20} MiB are needed")


def established():
    """Counts the ends of established TCP connections (proc_net_tcp.txt: state 01)."""
    with open("/proc/net/tcp") as sockets:
        return sum(line.split()[3] == "01" for line in sockets)


def scrape(nodes):
    """Returns the metrics of each node, and when they were read."""
    taken = []
    for node in nodes:
        taken.append((node.metrics(), time.time()))
        node.forget_connection()
    return taken


def total(taken, name):
    """Returns the sum of a metric over all nodes and label values."""
    return sum(value for samples, _ in taken for sample, value in samples.items() if sample.split("{")[0] == name)


def by_label(taken, name, part=""):
    """Returns the sum over all nodes of each sample of `name` that is not 0."""
    sums = {}
    for samples, _ in taken:
        for sample, value in samples.items():
            if sample.startswith(name + "{") and part in sample and value:
                sums[sample] = sums.get(sample, 0) + value
    return sums


def growth(before, after):
    return {name: value - before.get(name, 0) for name, value in after.items() if value > before.get(name, 0)}


def spread(values):
    values = sorted(values)
    return {"min": values[0], "median": statistics.median(values), "max": values[-1]}


class Measurement:
    """The measurement for one number of nodes."""

    def __init__(self, arguments, cluster, names):
        self.arguments, self.cluster, self.names = arguments, cluster, names
        self.ports = {name: FIRST_PORT + number for number, name in enumerate(names)}
        self.random = random.Random(arguments.seed)
        self.logs, self.retired, self.result = {}, [], {}

    def nodes(self):
        return [log.node for log in self.logs.values()]

    def start(self, name):
        node = self.cluster.start(name, port=self.ports[name])
        self.logs[name] = MemberLog(node)

    def wait(self, logs, members, state, what, patience=None):
        """Waits until each of `logs` shows `members` in `state`, and returns when each did."""
        patience = patience or self.arguments.patience
        end = time.time() + patience
        while True:
            for log in logs:
                log.read()
            times = [log.seen(members, state) for log in logs]
            if None not in times:
                return times
            if time.time() > end:
                raise Trouble(f"not within {patience:.0f} s: {what}; {times.count(None)} of {len(times)} nodes are late")
            time.sleep(PAUSE)

    def run(self):
        check_room(len(self.names))
        self.join()
        self.idle()
        tries = self.arguments.tries
        victims = [self.random.sample(self.names[1:], tries) for _ in range(2)]
        for names, key, how, state in ((victims[0], "change", signal.SIGTERM, "left"), (victims[1], "kill", signal.SIGKILL, "down")):
            for name in names:
                self.lose(name, key, how, state)
        for _ in range(tries if len(self.names) <= ASKED_AT_MOST else 0):
            self.revoke()
        self.result["counters"] = self.troubles(scrape(self.nodes()))

    def troubles(self, taken):
        """Counts events that should not happen, or only rarely."""
        logs = [*self.logs.values(), *self.retired]
        counters = {"suspicions": count(logs, "suspect"), "downs": count(logs, "down")}
        for name in ("dropped_frames", "identity_renewals", "identity_conflicts"):
            counters[name] = total(taken, f"p2p_gossip_{name}_total")
        for name in ("p2p_gossip_refused_total", "p2p_connections_refused_total"):
            counters.update(by_label(taken, name))
        return counters

    def join(self):
        first = time.time()
        for name in self.names:
            self.start(name)
        last = time.time()
        try:
            whole = self.wait(self.logs.values(), self.names, "alive", "all members alive")
        except Trouble:
            seen = [list(log.states.values()).count("alive") for log in self.logs.values()]
            logs, cpu = self.logs.values(), spread([node.cpu_seconds() for node in self.nodes()])
            storm = {state: count(logs, state) for state in ("suspect", "down")}
            self.result["unfinished"] = {"alive_seen": spread(seen), "cpu_seconds": cpu, **storm}
            raise
        cpu = [node.cpu_seconds() for node in self.nodes()]
        ends, taken = established(), scrape(self.nodes())
        alive = [samples['p2p_members{state="alive"}'] for samples, _ in taken]
        per_node = lambda name: spread([samples[name] for samples, _ in taken])  # noqa: E731
        self.result["join"] = {
            "spawning": last - first,
            "from_first": spread([at - first for at in whole]),
            "from_last": spread([at - last for at in whole]),
            "agree_by_metric": sum(each == len(self.names) for each in alive),
            "cpu_seconds": spread(cpu),
            "rss_mib": spread([node.rss_bytes() / 2**20 for node in self.nodes()]),
            "tcp_connections": ends / 2,
            "dialled": per_node("p2p_peer_connections"),
            "links": per_node("p2p_gossip_links"),
            "dials": by_label(taken, "p2p_peer_dials_total"),
            "sent_bytes": per_node('p2p_gossip_bytes_total{direction="sent"}'),
            "frames": by_label(taken, "p2p_gossip_frames_total", '"sent"'),
            **self.troubles(taken),
        }

    def idle(self):
        time.sleep(self.arguments.rest)
        window = self.arguments.window
        before = scrape(self.nodes())
        time.sleep(1)
        cpu, wire, began = [node.cpu_seconds() for node in self.nodes()], loopback(), time.monotonic()
        time.sleep(window)
        took = time.monotonic() - began
        busy = [(node.cpu_seconds() - start) / took for node, start in zip(self.nodes(), cpu)]
        bytes_sent, packets = (now - then for now, then in zip(loopback(), wire))
        ends, after = established(), scrape(self.nodes())
        sent = 'p2p_gossip_bytes_total{direction="sent"}'
        rates = [(now[sent] - then[sent]) / (at - since) for (then, since), (now, at) in zip(before, after)]
        per_second = lambda name, part="": {  # noqa: E731
            label: grown / (took + 1) / len(self.names)
            for label, grown in growth(by_label(before, name, part), by_label(after, name, part)).items()
        }
        self.result["idle"] = {
            "frame_bytes_per_second": spread(rates),
            "wire_bytes_per_second": bytes_sent / took / len(self.names),
            "packets_per_second": packets / took / len(self.names),
            "frames_per_second": per_second("p2p_gossip_frames_total", '"sent"'),
            "dials_per_second": per_second("p2p_peer_dials_total"),
            "cpu_percent": spread([each * 100 for each in busy]),
            "rss_mib": spread([node.rss_bytes() / 2**20 for node in self.nodes()]),
            "tcp_connections": ends / 2,
            **self.troubles(after),
        }

    def lose(self, name, key, how, state):
        """Ends a worker and restarts it. Measures the seconds until the nodes that saw it alive noticed each."""
        time.sleep(CALM)
        for log in self.logs.values():
            log.read()
        self.retired.append(self.logs.pop(name))
        gone = self.retired[-1].node
        others = [log for log in self.logs.values() if log.states.get(name) == "alive"]
        began = time.time()
        os.kill(gone.pid, how)
        lost = self.wait(others, [name], state, f"{name} {state}")
        gone.child.wait(timeout=self.arguments.patience)
        again = time.time()
        self.start(name)
        back = self.wait(others, [name], "alive", f"{name} alive again")
        self.result.setdefault(key, []).append(spread([at - began for at in lost]))
        self.result.setdefault("rejoin", []).append(spread([at - again for at in back]))
        try:
            whole = self.wait([self.logs[name]], self.names, "alive", "all alive", NEWCOMER_PATIENCE)[0] - again
        except Trouble:
            whole = None
        self.result.setdefault("newcomer", []).append(whole)

    def revoke(self):
        """Revokes a token. Measures the seconds until p2pctl returns, and until the last node refuses the token."""
        scope = "p2p.v1.ClusterService/ListNodes"
        token = self.cluster.p2pctl("token", "issue", "--subject", "measured", "--scope", scope)
        status = lambda node: node.get("/cluster/nodes", token)[0]  # noqa: E731
        for node in self.nodes():
            wait_for(lambda node=node: status(node) == 200, f"{node.name} accepts the token")
        token_file = os.path.join(self.cluster.directory, "token")
        with open(token_file, "w") as out:
            out.write(token)
        began = time.monotonic()
        self.cluster.p2pctl("token", "revoke", "--token", f"@{token_file}")
        answered = time.monotonic() - began
        for node in self.nodes():
            # A node that refuses the token will not accept it again, so checking them in turn is enough.
            wait_for(lambda node=node: status(node) == 401, f"{node.name} refuses the token")
            refused = time.monotonic() - began
            node.forget_connection()
        self.result.setdefault("revoke", []).append({"answered": answered, "refused": refused})


def measure(arguments, folder, number):
    """Measures `number` nodes. If an error stops the measurement, the result has that and what was measured before."""
    names = [f"node-{each:03}" for each in range(number)]
    settings = {"rate_limit_enabled": False, "log_format": "json", "log_level": arguments.log_level}
    with Cluster(folder, names, settings) as cluster:
        measurement = Measurement(arguments, cluster, names)
        try:
            measurement.run()
        except (Trouble, OSError, subprocess.TimeoutExpired) as trouble:
            measurement.result["trouble"] = str(trouble)
        finally:
            if arguments.logs:
                keep = os.path.join(arguments.logs, str(number))
                os.makedirs(keep, exist_ok=True)
                for process in cluster.processes:
                    shutil.copy(process.log, keep)
    return measurement.result
