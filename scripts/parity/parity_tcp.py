"""Runs TCP scenarios directly and through two nodes, many at once. Only for a network namespace of its own."""

import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from harness import http_nodes
from harness.nodes import Cluster
from harness.process import free_ports, wait_for
from parity_tcp_scenarios import LONG_DELAY, OUTAGE, TIMEOUT, End, Scenario, transfer

# Each seed takes four sockets, and 1,024 open files are a common limit.
BATCH = 100
RULES = """table inet parity {
  set links { type inet_service . inet_service; flags timeout; }
  set ports { type inet_service; flags timeout; }
  chain input {
    type filter hook input priority 0
    tcp sport . tcp dport @links drop; tcp dport . tcp sport @links drop
    tcp sport @ports drop; tcp dport @ports drop
  }
}"""
# Closed sockets are soon forgotten, and a paused reader soon backs up into the nodes.
KERNEL = {"tcp_fin_timeout": "3", "tcp_rmem": "4096 131072 262144", "tcp_wmem": "4096 65536 262144"}


def cut(kind: str, element: object, seconds: int) -> None:
    subprocess.run(["nft", f"add element inet parity {kind} {{ {element} timeout {seconds}s }}"], check=True)


class Testbed:
    def __init__(self, cluster: Cluster, server: socket.socket) -> None:
        self.server = server
        self.listener = free_ports(1)[0]
        listeners = [{"listen": f"127.0.0.1:{self.listener}", "service": "db.main"}]
        upstream = f"tcp://127.0.0.1:{server.getsockname()[1]}"
        services = [{"name": "db.main", "upstream": upstream, "protocol": "tcp", "health": "none"}]
        self.nodes = http_nodes.start(cluster, listeners, provider=services).values()

    def connect(self, stack: ExitStack, is_direct: bool) -> list[End]:
        client = socket.create_connection(self.server.getsockname() if is_direct else ("127.0.0.1", self.listener))
        ends = []
        for end in client, self.server.accept()[0]:
            stack.enter_context(end).settimeout(TIMEOUT)
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            ends.append(End(end, partial(cut, "links", f"{end.getsockname()[1]} . {end.getpeername()[1]}")))
        return ends

    def run(self, seeds: range, cuts_nodes: bool) -> list[str]:
        """Returns what differs. If `cuts_nodes`, the endings begin during an outage between the nodes."""
        failed = []
        with ExitStack() as stack, ThreadPoolExecutor(2 * len(seeds)) as pool:
            pairs = [[Scenario(seed, *self.connect(stack, direct)) for direct in (True, False)] for seed in seeds]
            client, server = self.connect(stack, False)
            for end in client, server:
                end.socket.settimeout(LONG_DELAY - 5)
            bystander = set()
            for step in Scenario.exchange, Scenario.end:
                if cuts_nodes and step is Scenario.end:
                    for node in self.nodes:
                        cut("ports", node.port, OUTAGE)
                running = [pool.submit(step, scenario) for pair in pairs for scenario in pair]
                while True:
                    bystander |= {transfer(client, server, 1), transfer(server, client, 1)}
                    if not wait(running, 0.2).not_done:
                        break
                for future in running:
                    future.result()
        for seed, (direct, routed) in zip(seeds, pairs, strict=True):
            verdict = "same" if direct.observed == routed.observed else "DIFFERENT"
            print(f"TCP seed {seed}, {routed.theme}: {verdict} ({routed.seconds:.1f} s)", flush=True)
            if direct.observed != routed.observed:
                failed.append(f"seed {seed}")
                print(f"  direct: {direct.observed}\n  nodes:  {routed.observed}")
        if bystander != {((1, "open"), "None")}:
            failed.append(f"the bystander, which saw {bystander}")
        wait_for(
            lambda: not any(node.metric("p2p_tcp_connections") for node in self.nodes), "all have ended", interval=0.5
        )
        return failed


def compare(binaries: Path, seeds: range) -> bool:
    """Returns whether both paths had the same outcome for all seeds."""
    subprocess.run(["nft", "-f", "-"], input=RULES, text=True, check=True)
    for name, value in KERNEL.items():
        Path("/proc/sys/net/ipv4", name).write_text(value)
    failed = []
    with Cluster(binaries, ["entry", "provider"]) as cluster, socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT)
        testbed = Testbed(cluster, server)
        for batch in range(seeds[0] // BATCH, seeds[-1] // BATCH + 1):
            subprocess.run(["nft", "flush set inet parity links"], check=True)
            part = range(max(seeds.start, batch * BATCH), min(seeds.stop, (batch + 1) * BATCH))
            failed += testbed.run(part, cuts_nodes=batch % 2 == 1)
    print(f"TCP differs for {', '.join(failed)}" if failed else f"no difference in {len(seeds)} TCP seeds")
    return not failed
