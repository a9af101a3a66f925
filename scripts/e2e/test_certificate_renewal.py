"""Takes a cluster with default lifetimes through 400 days of a virtual wall clock, restarting it at each renewal.

That outlasts the own CA of c2, a coordinator that joined. On every visit the members must renew, see each other, accept
new tokens, and hold the policy and the eviction that c2 signed on day 0. So must a node that joins on the last day.
"""

import json
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from harness.nodes import Cluster, Node
from harness.process import Trouble, expect, free_ports, wait_for

from .support.clocks import DAY, Clocks, is_replaced

# A certificate of 30 days is then due, and still valid.
STEP_DAYS = 25
LAST_DAY = 400
POLICY = "default: deny"


class Year:
    """Nodes and a p2pctl that share one clock."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.clocks = Clocks(cluster.directory)
        self.clocks.set("all", 0)
        self.prefix = self.clocks.before("all")
        self.nodes: dict[str, Node] = {}
        self.settings: dict[str, dict[str, object]] = {"c1": {}}
        self.start("c1")

    def start(self, name: str) -> None:
        port = self.nodes[name].port if name in self.nodes else free_ports(1)[0]
        node = self.nodes[name] = self.cluster.start(name, port=port, before=self.prefix, settings=self.settings[name])
        log = Path(node.log)
        wait_for(lambda: node.alive() and b"listening" in log.read_bytes()[node.log_start :], f"{name} listens")

    def p2pctl(self, name: str, line: str) -> str:
        command = [*self.prefix, *self.cluster.as_admin(self.nodes[name].address), *line.split()]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode != 0:
            raise Trouble(f"p2pctl {line}: {done.stderr}")
        return done.stdout.strip()

    def wait(self, name: str, condition: Callable[[], object], description: str) -> None:
        wait_for(condition, f"{name} {description}", interval=0.2)

    def file(self, name: str, file: str) -> Path:
        return Path(self.cluster.directory, f"{name}-certs", file)

    def join(self, name: str, role: str, coordinator: str) -> None:
        token = Path(self.cluster.directory, f"{name}.token")
        token.write_text(self.p2pctl(coordinator, f"cluster join-token create --node {name} --role {role}"))
        files = {f"ssl_{kind}_file": str(self.file(name, f"{kind}.pem")) for kind in ("cert", "key", "ca_cert")}
        self.settings[name] = {**files, "join_token_file": str(token), "coordinator_mode": role == "coordinator"}
        self.start(name)

    def advance(self, day: int) -> None:
        before = {name: self.file(name, "cert.pem").read_text() for name in self.nodes if name != "c1"}
        for node in self.nodes.values():
            node.stop()
        self.clocks.set("all", day * DAY)
        for name in self.nodes:
            self.start(name)
        for name, text in before.items():
            self.wait(name, partial(is_replaced, self.file(name, "cert.pem"), text), f"renews on day {day}")

    def check(self, day: int) -> None:
        def items(name: str, line: str, field: str) -> list[str]:
            return [item[field] for item in json.loads(self.p2pctl(name, f"{line} -o json"))["items"]]

        def accepts(name: str, token: str) -> bool:
            request = f'rpc call p2p.v1.AuthService/VerifyToken {{"token":"{token}"}}'
            return bool(json.loads(self.p2pctl(name, request)).get("accepted"))

        tokens = [self.p2pctl(name, "token issue --subject ci --scope shop.*") for name in ("c1", "c2")]
        conditions = {
            "sees all members": lambda name: items(name, "cluster nodes", "state") == ["alive"] * len(self.nodes),
            "holds the eviction": lambda name: "stolen" in items(name, "token revocations", "name"),
            "holds the policy": lambda name: self.p2pctl(name, "policy get").partition("\n")[2] == POLICY,
            "accepts new tokens": lambda name: all(accepts(name, token) for token in tokens),
        }
        for description, condition in conditions.items():
            for name in self.nodes:
                self.wait(name, partial(condition, name), f"{description} on day {day}")
        print(f"day {day}: passed", flush=True)


@pytest.mark.year
def test_day_400_is_like_day_1(new_cluster):
    cluster = new_cluster("c1", rate_limit_enabled=False)
    year = Year(cluster)
    year.join("c2", "coordinator", "c1")
    year.join("w1", "worker", "c2")
    policy = Path(cluster.directory, "policy.yaml")
    policy.write_text(POLICY)
    year.p2pctl("c2", "cluster evict stolen --unknown --yes")
    year.p2pctl("c2", f"policy apply {policy}")
    year.check(0)
    issuer = year.file("c2", "ca_issuer_cert.pem")
    first = issuer.read_text()
    for day in range(STEP_DAYS, LAST_DAY + 1, STEP_DAYS):
        year.advance(day)
        year.check(day)
        if day > 365 * 2 / 3:
            year.wait("c2", partial(is_replaced, issuer, first), f"has a new CA on day {day}")
        else:
            expect(issuer.read_text(), first, f"day {day}: the CA of c2")
    year.join("w2", "worker", "c2")
    year.check(LAST_DAY)
