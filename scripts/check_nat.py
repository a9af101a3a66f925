#!/usr/bin/env python3
"""Joins two hosts behind different NATs by token, streams between grpcio programs on them, and breaks their paths.

    a ── NAT ─┐                ┌─ hub: the coordinator; shop: a provider that can be dialled
              ├── a bridge ────┤
    b ── NAT ─┘                └─ r1, r2: the relays; edge: a host that may connect only to an HTTP proxy

The LAN of a also has desk, vault, whose firewall admits no neighbour, and attic, which runs the last release.

Prints how long calls are interrupted by each fault. Runs in namespaces of its own.
Needs unshare, iproute2 and nftables, and installs grpcio in the target directory.
"""

import argparse
import json
import os
import re
import shlex
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent / "lib"))
import h2load
import namespaces
import proxy_pairs
import released
from expectations import has_printed
from namespaces import drop, on
from nodes import ROOT, Process, Trouble, binaries, main_with, wait_for
from released import run
from service_manager import ServiceManager

LIB = Path(ROOT, "scripts/lib")
SAMPLES = Path(ROOT, "scripts/samples")
PUBLIC = {"hub": 1, "r1": 2, "r2": 3, "shop": 4, "old": 5, "edge": 6, "proxy": 7, "nat-a": 11, "nat-b": 12}
OFFICE = {"desk": 3, "vault": 4, "attic": 5}
STOCK = {"name": "shop.Stock", "upstream": "http://127.0.0.1:50051", "proto": [str(LIB / "stock.proto")]}
ECHO = {"name": proxy_pairs.SERVICE, "upstream": "http://127.0.0.1:50052", "health": "tcp", "reflection": False}
# A call that takes longer counts as interrupted.
SLOW = 0.5


def address(host: str) -> str:
    return f"{namespaces.SUBNET}.{PUBLIC[host]}"


def build_network() -> None:
    namespaces.create_bridge()
    for host in PUBLIC:
        namespaces.add_host(host, address(host))
    for host in "a", "b":
        namespaces.add_host_behind(f"nat-{host}", host)
    for host, number in OFFICE.items():
        namespaces.add_host_behind("nat-a", host, number)
    drop("vault", "wall", f"ip saddr {namespaces.LAN}.0/24")


def start(host: str, name: str, *command: str | Path) -> Process:
    return Process(name, ["ip", "netns", "exec", host, *command], f"{name}.log")


def ctl(host: str, *arguments: str) -> str:
    return run("p2pctl", "--endpoint", f"unix:{Path(host).resolve()}.sock", *arguments)


def members(host: str) -> dict[str, Any]:
    return {node["node_id"]: node for node in json.loads(ctl(host, "cluster", "nodes", "-o", "json"))["items"]}


def configure(host: str, **more: object) -> None:
    settings = proxy_pairs.SETTINGS | {
        "node_id": host,
        "coordinator_addresses": [] if host == "hub" else [f"{address('hub')}:8001"],
        "listen_socket": f"{Path(host).resolve()}.sock",
        "state_directory": f"{host}.state",
        "rate_limit_enabled": False,
        "ssl_cert_file": f"{host}_cert.pem",
        "ssl_key_file": f"{host}_key.pem",
    }
    Path(f"{host}.yaml").write_text(json.dumps(settings | more))


def start_node(host: str, binary: str | Path = "p2p-node", variables: Sequence[str] = ()) -> Process:
    node = start(host, host, "env", *variables, binary, "--config", f"{host}.yaml")
    wait_for(lambda: node.alive() and " listening " in Path(node.log).read_text()[node.log_start :], f"{host} listens")
    return node


def join(host: str, variables: Sequence[str] = (), **more: object) -> None:
    """Behind NAT, without --outbound-only, the coordinator's dial-back must fail and say what to do."""
    token = Path(f"{host}.token")
    token.write_text(ctl("hub", "cluster", "join-token", "create", "--uses", "2"))
    command = ["ip", "netns", "exec", host, "env", *variables]
    command += ["p2pctl", "join", f"@{token}", f"--node={host}", f"--root={host}.root"]
    installed = Path(f"{host}.root/usr/local/bin")
    installed.mkdir(parents=True)
    (installed / "p2p-node").symlink_to(run("which", "p2p-node"))
    Path(f"{host}.root/etc").mkdir()
    Path(f"{host}.root/etc/passwd").write_text("p2p:x:0:0::/:/bin/false\n")
    Path(f"{host}.root/etc/group").write_text("p2p:x:0:\n")
    if host not in PUBLIC:
        refused = subprocess.run(command, capture_output=True, text=True)
        if refused.returncode == 0 or "--outbound-only" not in refused.stderr:
            raise Trouble(f"a join behind NAT does not suggest --outbound-only: {refused.stdout}{refused.stderr}")
    run(*command, "--outbound-only")
    written = Path(f"{host}.root/etc/p2p/node.yaml").read_text()
    files = dict(re.findall(r'(?m)^(ssl_(?:cert|key|ca_cert)_file): "?([^"\n]+)', written))
    if "\noutbound_only: true" not in written or not files:
        raise Trouble(f"p2pctl join has written:\n{written}")
    configure(host, outbound_only=True, **{key: f"{host}.root{path}" for key, path in files.items()}, **more)


def stub(host: str) -> Any:
    import grpc
    import stock_pb2_grpc

    return stock_pb2_grpc.StockStub(grpc.insecure_channel(f"unix:{Path(host).resolve()}.sock"))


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
    found = (
        [level.amount for level in client.Watch(item, **options)],
        client.Count(iter([item] * 3), **options).amount,
        [level.amount for level in client.Trade(iter([item] * 2), **options)],
    )
    if found != (list(range(1000)), 3000, [1001, 1001]):
        raise Trouble(f"the streams of {provider} have returned {found}")


def interruption(
    client: Any, provider: str, fault: Callable[[], object], calm: float = 3, timeout: float = SLOW
) -> float:
    """Calls 20 times a second until none has failed for `calm` seconds. Returns when the last failing call began."""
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


def readdress(host: str, number: int) -> None:
    """Masquerading forgets its mappings when the address is removed."""
    PUBLIC[host] = number
    on(host, "ip addr flush dev eth0", f"ip addr add {address(host)}/24 dev eth0")


def awaits_relays() -> None:
    def has_both() -> bool:
        return all(members("a")[host].get("via") == ["r1", "r2"] for host in ("a", "b"))

    wait_for(has_both, "a and b have both relays", 60, 0.3)


def measure_detour(client: Any, match: str, cause: str) -> float:
    """Drops packets from hub to shop, and returns how long calls were interrupted. They must stay on the relay."""
    seconds = interruption(client, "shop", partial(drop, "shop", "cut", f"ip saddr {address('hub')} {match}"))
    if interruption(client, "shop", lambda: None, calm=8, timeout=5) > 0 or not members("hub")["shop"].get("via"):
        raise Trouble("calls do not stay on the relay, or `cluster nodes` does not show it")
    doctor = ["p2pctl", "--endpoint", f"unix:{Path('hub.sock').resolve()}", "doctor"]
    if cause not in (findings := subprocess.run(doctor, capture_output=True, text=True).stdout):
        raise Trouble(f"`doctor` does not say {cause!r}:\n{findings}")
    if interruption(client, "shop", partial(on, "shop", "nft delete table ip cut"), calm=12, timeout=5) > 0:
        raise Trouble("a call has failed on the return to the direct path")
    wait_for(lambda: not members("hub")["shop"].get("via"), "the direct path", pause=0.3)
    return seconds


def check_proxy(nodes: dict[str, Process]) -> None:
    proxy = start("proxy", "proxy", sys.executable, SAMPLES / "connect_proxy.py", "3128", "ada:s3cret")
    wait_for(lambda: has_printed(proxy, "ready"), "the proxy listens")
    drop("edge", "cut", f"oifname eth0 ip daddr != {address('proxy')}", hook="output")
    start("edge", "edge.stock", sys.executable, SAMPLES / "stock_server.py", "50051")
    join("edge", [f"HTTPS_PROXY=http://ada:s3cret@{address('proxy')}:3128"], services=[STOCK])
    # As systemd would start it.
    nodes["edge"] = start_node("edge", variables=shlex.split(Path("edge.root/etc/p2p/environment").read_text()))
    for caller, provider in ("edge", "b"), ("hub", "edge"):
        check_streams(stub(caller), provider)


def measure_faults(nodes: dict[str, Process]) -> dict[str, float]:
    behind_nat, public = stub("a"), stub("hub")
    table = {"a relay is killed": 0.0, "a relay falls silent": 0.0}
    for row, how in zip(list(table), (signal.SIGKILL, signal.SIGSTOP), strict=True):
        # Both in turn, since calls may pass either.
        for relay in "r1", "r2":
            awaits_relays()
            table[row] = max(table[row], interruption(behind_nat, "b", partial(nodes[relay].child.send_signal, how)))
            nodes[relay].stop(signal.SIGKILL)
            nodes[relay] = start_node(relay)
    for row, host, number in [
        ("the provider's NAT forgets its mappings", "nat-b", 12),
        ("the caller's NAT forgets its mappings", "nat-a", 11),
        ("the address of the provider's NAT changes", "nat-b", 22),
    ]:
        awaits_relays()
        table[row] = interruption(behind_nat, "b", partial(readdress, host, number))

    table["the link to a sole provider breaks"] = measure_detour(public, "", "no direct connection")
    table["it drops packets above 1,400 bytes"] = measure_detour(public, "ip length > 1400", "MTU")
    table["the address of a provider changes"] = interruption(public, "shop", partial(readdress, "shop", 24))
    return table


def uplink_bytes() -> int:
    counters = json.loads(run("ip", "-netns", "nat-a", "-json", "-stats", "link", "show", "eth0"))[0]["stats64"]
    return int(counters["rx"]["bytes"] + counters["tx"]["bytes"])


def in_background(*actions: Callable[[], object]) -> list[Future[object]]:
    pool = ThreadPoolExecutor(len(actions))
    return [pool.submit(action) for action in actions]


def restart(nodes: dict[str, Process], host: str) -> None:
    nodes[host].stop()
    nodes[host] = start_node(host)


def verdicts(nodes: dict[str, Process], hosts: Sequence[str]) -> list[str]:
    """The times that one of `hosts` has declared another of them down, since its start."""
    pattern = rf'member=(?:{"|".join(hosts)}) .*to="down"'
    logs = {host: Path(nodes[host].log).read_text()[nodes[host].log_start :] for host in hosts}
    return [f"{host}: {it}" for host, log in logs.items() for it in re.findall(pattern, log)]


def check_office_paths(nodes: dict[str, Process], old: Path | None) -> str:
    """Returns the share of the bytes between a and desk that takes the uplink."""
    from stock_pb2 import Item

    relayed = ["b", "vault"]
    older = ["attic"] if old else []
    for host in "desk", "vault", *older:
        start(host, f"{host}.stock", sys.executable, SAMPLES / "stock_server.py", "50051")
        join(host, services=[STOCK])
        nodes[host] = start_node(host, old / "p2p-node" if old and host == "attic" else "p2p-node")
    # desk finds a at the address of b.
    for host in "a", *relayed, *older:
        check_streams(stub(host), "desk")
    for host in *relayed, *older:
        check_streams(stub("desk"), host)
    wait_for(lambda: f"{namespaces.LAN}.3:8001 direct" in ctl("a", "cluster", "nodes"), "a reaches desk directly")
    if direct := [host for host in relayed if members("desk")[host].get("local_address")]:
        raise Trouble(f"desk shows as direct: {direct}")
    if complaints := re.findall(r".* (?:WARN|ERROR) .*(?:peer::relay|192\.168\.).*", Path("desk.log").read_text()):
        raise Trouble(f"desk complains: {complaints}")
    # Later steps need desk to be the only provider that a reaches on its LAN.
    for host in older:
        nodes[host].stop()
    before = uplink_bytes()
    for _ in range(10):
        stub("a").Get(Item(name="x" * 500_000), timeout=30, metadata=[("p2p-target-node", "desk")])
    share = (uplink_bytes() - before) / 10e6
    # Through a relay, it would be 200 %. The rest is gossip, which grows with the time that a busy machine takes.
    if share > 0.1:
        raise Trouble(f"{share:.1%} of the bytes between a and desk take the uplink")
    return f"{share:.2%}"


def check_lost_uplink(nodes: dict[str, Process]) -> None:
    """For long enough that both sides declare each other down."""
    from stock_pb2 import Item

    def fails_no_call(client: Any, provider: str, what: str, fault: Callable[[], object], calm: float) -> None:
        if interruption(client, provider, fault, calm, timeout=30) > 0:
            raise Trouble(f"a call to {provider} has failed when {what}")

    client = stub("a")
    requests: SimpleQueue[Any] = SimpleQueue()
    stream = client.Trade(iter(requests.get, None), timeout=120, metadata=[("p2p-target-node", "desk")])
    cut = partial(drop, "nat-a", "cut", "iifname eth0", "oifname eth0", hook="forward")
    earlier = verdicts(nodes, ["a", "desk"]) + verdicts(nodes, ["hub", "r1", "r2", "shop", "b"])
    for what, fault in ("the uplink fails", cut), ("the uplink stays away", lambda: None):
        requests.put(Item(amount=1))
        fails_no_call(client, "desk", what, fault, 25)
        next(stream)
    requests.put(None)

    def is_cut_off() -> bool:
        return all(it["state"] in ("down", "left") for host, it in members("a").items() if host not in ("a", "desk"))

    # A call waits for a restart only if no other provider is left, and a suspect one counts.
    wait_for(is_cut_off, "a has given up the other providers", 60, 0.3)
    fails_no_call(client, "desk", "it restarts", lambda: in_background(partial(restart, nodes, "desk")), 10)
    [in_cloud] = in_background(partial(fails_no_call, stub("hub"), "shop", "the office returns", lambda: None, 20))
    fails_no_call(client, "desk", "the uplink returns", partial(on, "nat-a", "nft delete table ip cut"), 20)
    in_cloud.result()
    wait_for(lambda: {members("a")[host]["state"] for host in ("hub", "b")} == {"alive"}, "the return", 60, 0.3)
    check_streams(stub("hub"), "desk")
    if (found := verdicts(nodes, ["a", "desk"]) + verdicts(nodes, ["hub", "r1", "r2", "shop", "b"])) != earlier:
        raise Trouble(f"running nodes were declared down on their own side of the uplink: {found}")


def check_leaving_the_subnet(nodes: dict[str, Process]) -> None:
    """Without a common zone, a host on another subnet is not tried."""
    on("a", f"ip route add {namespaces.LAN}.3 via {namespaces.LAN}.1")
    # A node chooses the path when it dials, which it need not while its connection lasts.
    restart(nodes, "desk")
    wait_for(partial(succeeds, stub("a"), "desk"), "desk serves", 60, 0.3)
    wait_for(lambda: members("a")["desk"].get("via"), "a no longer shows desk as direct", 60, 0.3)


def measure_parallel_restart(nodes: dict[str, Process]) -> float:
    """Only b provides the service. A service manager keeps the socket of a, so its client waits."""

    def restart_client() -> None:
        manager.stop_for_restart(nodes["a"])
        manager.start_again(nodes["a"])

    for host in nodes.keys() - {"a", "b", "hub", "r1", "r2"}:
        nodes[host].stop()
    with closing(ServiceManager()) as manager:
        nodes["a"].stop()
        nodes["a"] = start_node("a", variables=manager.environment)
        awaits_relays()
        others = [partial(restart, nodes, host) for host in ("hub", "r1", "r2", "b")]
        restarts: list[Future[object]] = []
        seconds = interruption(stub("a"), "", lambda: restarts.extend(in_background(restart_client, *others)), 8, 30)
        for done in restarts:
            done.result()
    return seconds


def measure_throughput(echo: Path) -> str:
    """Messages of 256 KiB each way, from h2load on a."""
    rates: dict[str, list[float]] = {"shop": [], "b": []}
    for provider in rates:
        start(provider, f"{provider}.echo", echo, "127.0.0.1:50052")
    wait_for(lambda: "not_serving" not in ctl("a", "services", "list"), "the echo servers", pause=0.5)
    body, calls = bytes(256 << 10), 1000
    for _ in range(5):
        for provider, measured in rates.items():
            method, pin = f"/{proxy_pairs.SERVICE}/Get", ["-H", f"p2p-target-node: {provider}"]
            load = h2load.Load(".", "127.0.0.1:8001", 1, 8, method=method, body=body, more=pin)
            load.command[:0] = ["ip", "netns", "exec", "a"]
            seconds, received = load.send(calls, load.at)
            if received < calls * len(body):
                raise Trouble(f"calls to {provider} have failed")
            measured.append(received / seconds / 1e6)
    direct, relayed = map(statistics.median, rates.values())
    return f"{relayed / direct:.2f} ({relayed:.0f} and {direct:.0f} MB/s)"


def check_released() -> None:
    for provider in "shop", "b":
        check_streams(stub("old"), provider)
    for host in "hub", "old", "shop":
        if downs := re.findall(r'member=(?:a|b|old|shop|hub) .*to="down"', Path(f"{host}.log").read_text()):
            raise Trouble(f"{host} has declared running nodes down: {downs}")
    if {members("old")[host]["state"] for host in ("a", "b")} != {"alive"}:
        raise Trouble("the released node does not see a and b alive")


def isolated(arguments: argparse.Namespace) -> None:
    build_network()
    released.protoc(f"-I{LIB}", "--python_out=.", "--grpc_python_out=.", "stock.proto")
    hosts = " ".join(f"--node {host}" for host in ("hub:coordinator", "r1", "r2", "shop", "old"))
    run("sh", "-c", f"p2pctl certs generate --out . {hosts} 2>&1")
    services = [STOCK, ECHO] if arguments.throughput else [STOCK]
    configure("hub", coordinator_mode=True, relay_enabled=False, advertise_addresses=[address("hub")])
    configure("shop", relay_enabled=False, services=services)
    configure("old", relay_enabled=False)
    for host in "r1", "r2":
        configure(host)
    for host in "shop", "b":
        start(host, f"{host}.stock", sys.executable, SAMPLES / "stock_server.py", "50051")
    nodes = {host: start_node(host) for host in ("hub", "r1", "r2", "shop")}
    if arguments.released:
        start_node("old", arguments.released / "p2p-node")
    join("a")
    join("b", services=services)
    nodes |= {host: start_node(host) for host in ("a", "b")}
    for caller, provider in ("a", "b"), ("hub", "b"), ("a", "shop"):
        check_streams(stub(caller), provider)
    print(ctl("a", "cluster", "nodes"), "", sep="\n", flush=True)
    throughput = measure_throughput(arguments.binaries / "p2p-echo") if arguments.throughput else None
    table = {row: f"{seconds:.1f} s" for row, seconds in measure_faults(nodes).items()}
    check_streams(stub("a"), "b")
    check_proxy(nodes)
    if arguments.released:
        check_released()
    share = check_office_paths(nodes, arguments.released)
    check_lost_uplink(nodes)
    check_leaving_the_subnet(nodes)
    table["all nodes restart at once"] = f"{measure_parallel_restart(nodes):.1f} s"
    print("| fault | calls resume after |\n|---|---|", *(f"| {row} | {it} |" for row, it in table.items()), sep="\n")
    print(f"\nbytes within an office that take its uplink: {share}")
    if throughput:
        print(f"\nrelayed / direct throughput: {throughput}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    folder: dict[str, Any] = {"type": lambda path: Path(path).resolve(), "metavar": "DIR"}
    parser.add_argument("--binaries", **folder, help="default: build them in the release profile")
    parser.add_argument("--released", **folder, help=f"add a node from the binaries of {released.COMMIT}")
    parser.add_argument("--throughput", action="store_true", help="also compare relayed with direct; needs h2load")
    arguments = parser.parse_args()
    if namespaces.is_inside():
        isolated(arguments)
        return 0
    released.enter_grpc_environment()
    built = arguments.binaries or binaries(True, "--bins")
    os.environ["PATH"] = f"{built}:{os.environ['PATH']}"
    old = [f"--released={arguments.released}"] if arguments.released else []
    return namespaces.rerun(*sys.argv[1:], f"--binaries={built}", *old).returncode


if __name__ == "__main__":
    main_with(main)
