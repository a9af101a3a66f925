"""Hosts behind different NATs, grpcio programs on them, and the faults of their paths.

a ── NAT ─┐                ┌─ hub: the coordinator; shop: a provider that can be dialled
          ├── a bridge ────┤
b ── NAT ─┘                └─ r1, r2: the relays; old: a node of the last release
"""

import os
import re
import signal
import site
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from harness import proxy_pairs, released
from harness.host import Host, install
from harness.namespaces import SUBNET, drop, on
from harness.process import ROOT, Trouble, expect, run, wait_for

SAMPLES = Path(ROOT, "scripts/samples")
OLD_NODE = "p2p-node-old"
# Root calls shop.Stock at the socket of each host, and h2load has no certificate.
ACCESS = [
    {"methods": ["shop.Stock/*"], "allow": ["node", "admin"]},
    {"methods": [f"{proxy_pairs.SERVICE}/*"], "allow": ["anonymous"]},
]
SETTINGS = proxy_pairs.SETTINGS | {"access": ACCESS, "rate_limit_enabled": False}
# A call that takes longer counts as interrupted.
SLOW = 0.5


def stub(host: Host) -> Any:
    import grpc
    import stock_pb2_grpc

    return stock_pb2_grpc.StockStub(grpc.insecure_channel(f"unix:{host.folder}/run/node.sock"))


def succeeds(client: Any, provider: str, timeout: float = SLOW) -> bool:
    import grpc
    from stock_pb2 import Item

    try:
        # Larger than a packet.
        client.Get(Item(name="tea" * 2000), timeout=timeout, metadata=[("p2p-target-node", provider)] * bool(provider))
    except grpc.RpcError:
        return False
    return True


def check_streams(client: Any, provider: str) -> None:
    from stock_pb2 import Item

    item, options = Item(name="tea", amount=1000), {"timeout": 30, "metadata": [("p2p-target-node", provider)]}
    wait_for(partial(succeeds, client, provider), f"{provider} serves")
    actual = (
        [level.amount for level in client.Watch(item, **options)],
        client.Count(iter([item] * 3), **options).amount,
        [level.amount for level in client.Trade(iter([item] * 2), **options)],
    )
    if actual != (list(range(1000)), 3000, [1001, 1001]):
        raise Trouble(f"the streams of {provider} have returned {actual}")


def interruption(
    client: Any, provider: str, fault: Callable[[], object], calm: float = 3, timeout: float = SLOW
) -> float:
    """Calls 20 times a second until no call has failed for `calm` seconds. Returns when the last failing call began."""
    wait_for(partial(succeeds, client, provider), f"{provider} serves")
    calls: list[tuple[float, Future[bool]]] = []
    fault()
    began, last = time.monotonic(), 0.0
    with ThreadPoolExecutor(16) as pool:
        while (now := time.monotonic() - began) < last + calm:
            if now > 40:
                raise Trouble(f"calls to {provider} do not resume")
            calls.append((now + 0.05, pool.submit(succeeds, client, provider, timeout)))
            time.sleep(0.05)
            last = max((at for at, call in calls if call.done() and not call.result()), default=0.0)
    return last


def in_background(*actions: Callable[[], object]) -> list[Future[object]]:
    pool = ThreadPoolExecutor(len(actions))
    return [pool.submit(action) for action in actions]


def restart(host: Host, how: signal.Signals = signal.SIGTERM) -> None:
    host.stop("node", how)
    host.start_node()


def verdicts(judges: Sequence[Host], subjects: Sequence[Host]) -> list[str]:
    """The times that one of `judges` has declared one of `subjects` down, since its start."""
    pattern = rf'member=(?:{"|".join(host.name for host in subjects)}) .*to="down"'
    nodes = [host.processes["node"] for host in judges]
    return [
        f"{node.name}: {hit}"
        for node in nodes
        for hit in re.findall(pattern, Path(node.log).read_text()[node.log_start :])
    ]


class Site:
    """The hosts of the picture, after `prepare_hosts`. Each fault returns how long calls were interrupted."""

    def __init__(self, old: Path | None = None, more_services: Sequence[object] = ()) -> None:
        run("cp", Path(ROOT, "scripts/lib/stock.proto"), ".")
        released.protoc("-I.", "--python_out=.", "--grpc_python_out=.", "stock.proto")
        os.environ["PYTHONPATH"] = os.getcwd()
        site.addsitedir(".")
        stock = {"name": "shop.Stock", "upstream": "http://127.0.0.1:50051", "proto": [os.path.abspath("stock.proto")]}
        self.services = [stock, *more_services]
        if old:
            install(old / "p2p-node", OLD_NODE)
        names = ["hub", "r1", "r2", "shop", "old"]
        self.hub, self.r1, self.r2, self.shop, self.old = (Host(name, number) for number, name in enumerate(names, 1))
        self.a, self.b = Host("a", 11, behind_nat=True), Host("b", 12, behind_nat=True)
        run(
            "sh", "-c", f"p2pctl certs generate --out . --node hub:coordinator --node {' --node '.join(names[1:])} 2>&1"
        )
        self.hub.set_up(**SETTINGS, coordinator_mode=True, relay_enabled=False, advertise_addresses=[self.hub.address])
        self.hub.start_node()
        worker = SETTINGS | {"coordinator_addresses": [f"{self.hub.address}:8001"]}
        for host in [self.r1, self.r2, self.shop] + [self.old] * bool(old):
            services = self.serve(host) if host is self.shop else []
            host.set_up(**worker, relay_enabled=host in (self.r1, self.r2), services=services)
            host.start_node(OLD_NODE if host is self.old else "p2p-node")
        for host in self.a, self.b:
            self.join(host, provides=host is self.b)
            host.start_node()
        self.await_relays()

    def serve(self, host: Host) -> list[object]:
        host.start("stock", f"{SAMPLES}/stock_server.py 50051", "root")
        return self.services

    def join(self, host: Host, provides: bool = True, variables: str = "") -> None:
        host.run(f"env {variables} {host.join_command(self.hub)} --outbound-only")
        expect(host.run("p2pctl config get outbound_only"), "true", "outbound_only after the join")
        host.configure(**SETTINGS, services=self.serve(host) if provides else [])

    def await_relays(self) -> None:
        def has_both() -> bool:
            return all(self.a.members().get(host, {}).get("via") == ["r1", "r2"] for host in "ab")

        wait_for(has_both, "a and b have both relays", 60, 0.3)

    def lose_relays(self, how: signal.Signals) -> float:
        """Both in turn, since calls may pass either."""
        seconds = []
        for relay in self.r1, self.r2:
            seconds.append(interruption(stub(self.a), "b", partial(relay.processes["node"].child.send_signal, how)))
            restart(relay, signal.SIGKILL)
            self.await_relays()
        return max(seconds)

    def readdress(self, caller: Host, provider: str, host: str, number: int) -> float:
        """Masquerading forgets its mappings when the address is removed."""
        self.await_relays()
        change = partial(on, host, "ip addr flush dev eth0", f"ip addr add {SUBNET}.{number}/24 dev eth0")
        return interruption(stub(caller), provider, change)

    def detour(self, match: str, cause: str) -> float:
        """Drops packets from hub to shop. Calls must stay on the relay until that ends."""
        calls = partial(interruption, stub(self.hub), "shop")
        seconds = calls(partial(drop, "shop", "cut", f"ip saddr {self.hub.address} {match}"))
        if calls(lambda: None, calm=8, timeout=5) > 0 or not self.hub.members()["shop"].get("via"):
            raise Trouble("calls do not stay on the relay, or the list of members does not show it")
        if cause not in (findings := self.hub.attempt("p2pctl doctor").stdout):
            raise Trouble(f"`doctor` does not say {cause!r}:\n{findings}")
        if calls(partial(on, "shop", "nft delete table ip cut"), calm=12, timeout=5) > 0:
            raise Trouble("a call has failed on the return to the direct path")
        wait_for(lambda: not self.hub.members()["shop"].get("via"), "the direct path", interval=0.3)
        return seconds

    def restart_all(self) -> float:
        """Only b provides the service. A service manager keeps the socket of a, so its client waits."""
        self.shop.power_off()
        self.old.power_off()
        others = [partial(restart, host) for host in (self.hub, self.r1, self.r2, self.b)]
        restarts: list[Future[object]] = []
        seconds = interruption(
            stub(self.a), "", lambda: restarts.extend(in_background(self.a.restart_node, *others)), 8, 30
        )
        for done in restarts:
            done.result()
        return seconds


FAULTS: dict[str, Callable[[Site], float]] = {
    "a relay is killed": lambda site: site.lose_relays(signal.SIGKILL),
    "a relay falls silent": lambda site: site.lose_relays(signal.SIGSTOP),
    "the provider's NAT forgets its mappings": lambda site: site.readdress(site.a, "b", "nat-b", 12),
    "the caller's NAT forgets its mappings": lambda site: site.readdress(site.a, "b", "nat-a", 11),
    "the address of the provider's NAT changes": lambda site: site.readdress(site.a, "b", "nat-b", 22),
    "the link to a sole provider breaks": lambda site: site.detour("", "no direct connection"),
    "it drops packets above 1,400 bytes": lambda site: site.detour("ip length > 1400", "MTU"),
    "the address of a provider changes": lambda site: site.readdress(site.hub, "shop", "shop", 24),
}
