"""The operator's work, as the manual describes it, and the faults of a year. Each leaves the company whole."""

import json
import re
import signal
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from random import Random

from company import (
    BRIEF,
    CERTIFICATE_TTL,
    HERE,
    NEED_DATABASE,
    OFFICE,
    SCOPES,
    SECRET,
    STEADY,
    TOKEN_TTL,
    Company,
)
from harness import namespaces
from harness.host import Host
from harness.process import expect, wait_for
from ledger import STREAMS, Request, Window

# tokens.md promises a second for a revocation to reach all nodes; a busy machine gets one more.
SPREAD = 2
ENDS_WITH_NODE = "a stream or long poll ends with a node on its way (operating.md)"
ENDED_BY_DRAIN = "a deploy ends the streams that outlast its drain (deploys.md)"
PORTS_INTERRUPTED = "a restart closes the TLS port, and pauses the listeners (operating.md)"
LASTING = (*STREAMS, "poll")
# databases.md promises that TCP connections survive it.
OUTAGE = 15
# How long an expired connection stays open, with the tunnels in it (design/identity.md).
LAST_CALLS = 10
Operation = Callable[[Company, Random], None]
OPERATIONS: dict[str, Operation] = {}


def operation(function: Operation) -> Operation:
    OPERATIONS[function.__name__] = function
    return function


@contextmanager
def crash_of(company: Company, host: Host) -> Iterator[None]:
    company.ledger.log(f"  {host.name} crashes")
    now, then = time.monotonic(), company.as_it_is()
    detour = Window("a relay may be the first to reach a node that returns", lambda _: True)
    with (
        company.ledger.tolerating(
            "a node on the way has crashed", lambda request: then.is_lost_in_crash(request, host, now)
        ),
        company.alarms.fault(host.name, *company.providers),
    ):
        yield
        company.settle()
    detour.close()
    company.detours.append(detour)


def await_renewal(host: Host) -> None:
    before = host.certificate_expiry()
    wait_for(lambda: host.certificate_expiry() > before, f"{host.name} renews", CERTIFICATE_TTL, interval=1)


def add_host(company: Company, random: Random) -> Host:
    host = company.new_host(f"app-{next(company.numbers)}", behind_nat=random.random() < 0.5)
    company.ledger.log(f"  {host.name} joins{' behind NAT' * host.behind_nat}")
    company.join(host, random.choice(company.coordinators))
    company.start_orders(host)
    company.register(host, "shop.Orders")
    company.start_clients(host, "shop", STEADY + BRIEF)
    company.settle()
    return host


@operation
def apply_and_roll_back_policy(company: Company, random: Random) -> None:
    with company.ledger.tolerating("the policy denies the report", lambda request: request.user == "report"):
        company.report_denied.close()
        host = random.choice(company.coordinators)
        (host.folder / "policy.yaml").write_text(host.run("p2pctl policy get"))
        company.allow(host, "report", "--nodes 'web-*' --file policy.yaml")
        host.run(f"{company.as_git(host)} policy apply policy.yaml")
    company.settle()
    with company.ledger.tolerating("the policy denies the report", lambda request: request.user == "report"):
        host = random.choice(company.coordinators)
        host.run(f"{company.as_git(host)} policy rollback")
        time.sleep(SPREAD)
        company.report_denied = company.deny_report()


@operation
def read_slowly(company: Company, _random: Random) -> None:
    """Without a trim, each thread of the node would keep about 5 MiB."""
    host = company.nodes["web-1"]
    resident = host.processes["node"].rss_bytes
    before = resident()
    host.run(f"{sys.executable} {HERE / 'slow_readers.py'}", "shop")
    wait_for(lambda: resident() < before + (16 << 20), f"{host.name} returns the memory of slow readers", interval=1)


@operation
def mistype_policy(company: Company, random: Random) -> None:
    """It locks all callers out of the databases."""
    host = random.choice(company.coordinators)
    # The typo stays in the package, because a service that `providers` does not cover would be refused.
    (host.folder / "policy.yaml").write_text(re.sub(r"(db\.\w+)/", r"\1x/", host.run("p2pctl policy get")))
    with (
        company.ledger.tolerating("the policy has a typo", lambda request: request.kind in (*NEED_DATABASE, "cache")),
        company.alarms.fault("db.orders", "db.cache", "shop-api"),
    ):
        host.run(f"{company.as_git(host)} policy apply policy.yaml")
        company.alarms.await_finding("db.orders", "all_denied")
        company.alarms.await_alert("db.orders", "P2pAllCallsDenied")
        host.run(f"{company.as_git(host)} policy rollback")
        company.settle()


@operation
def reload(company: Company, random: Random) -> None:
    for host in company.nodes.values():
        host.run(f"p2pctl config set labels '{{rack: r{random.randrange(1000)}}}' --reload")


@operation
def refused_reload(company: Company, random: Random) -> None:
    host = random.choice(list(company.nodes.values()))
    config = host.folder / "etc/node.yaml"
    good = config.read_text()
    # p2pctl runs as root, so only the node can find the first error.
    for invalid in "access_log /etc/access.log", """listeners '[{listen: "127.0.0.1:8001"}]'""":
        expect(host.attempt(f"p2pctl config set {invalid} --reload").returncode != 0, True, f"{invalid} is refused")
        expect(config.read_text(), good, "the file after a refusal")
    for invalid in "prot: 8001", f'services: [{{name: db.new, upstream: "postgres://shop:{SECRET}@127.0.0.1"}}]':
        config.write_text(f"{good}{invalid}\n")
        expect(host.attempt("p2pctl config reload").returncode != 0, True, f"{invalid} is refused")
    config.write_text(good)
    host.run("p2pctl config reload")


@contextmanager
def deploying(company: Company, host: Host, service: str, is_watched: bool = True) -> Iterator[None]:
    """Runs `services deploy` as CI does. Its command lasts as long as the block, which restarts the server."""
    command = "sh -c 'until rm restarted 2>/dev/null; do sleep 0.1; done'"
    # All of it must fit into the short life of the token.
    times = f"--drain-wait 3s --wait 12s --min-healthy {'1s' if is_watched else 0}"
    line = company.as_ci("deploy", f"{service} {times} -- {command}")
    deploy = host.start("deploy", line, "root", ready=f"{host.name}: running")
    yield
    (host.folder / "restarted").touch()
    expect(deploy.child.wait(60), 0, f"the exit code of the deploy; see {deploy.log}")
    host.stop("deploy")


def deploy(company: Company, host: Host, seconds_to_start: float = 0, fault: str = "") -> None:
    with ExitStack() as stack:
        with company.ledger.tolerating(
            ENDED_BY_DRAIN, lambda request: request.kind == "watch" and request.provider == host.name
        ):
            stack.enter_context(deploying(company, host, "shop.Orders", is_watched=not fault))
        host.stop("orders")
        host.start("orders", f"orders_server.py {host.name} {seconds_to_start} {fault}", "shop")


@operation
def rolling_deploy(company: Company, random: Random) -> None:
    for host in company.providers["shop.Orders"]:
        deploy(company, host, random.uniform(0, 6))


@operation
def rolling_deploy_of_api(company: Company, random: Random) -> None:
    """With more clients beside one instance, so that its drain meets running POSTs. No POST may fail."""
    hosts = company.providers["shop-api"]
    busy = random.choice(hosts)
    company.start_clients(busy, "shop", ["post:steady", "post:busy", "post:busy"])
    company.settle()
    for host in hosts:
        with ExitStack() as stack:
            with company.ledger.tolerating(ENDED_BY_DRAIN, lambda request: request.kind in ("websocket", "poll")):
                stack.enter_context(deploying(company, host, "shop-api"))
            # Killed, so that only the drain protects running requests.
            host.stop("api", signal.SIGKILL)
            host.start("api", f"api_server.py {host.name} {random.uniform(0, 3)}", "shop")
    company.settle()
    company.stop_clients(busy, "shop")


@operation
def bad_release(company: Company, random: Random) -> None:
    """On one of two hosts, with a client beside it, whose calls would all stay there."""
    ledger = company.ledger
    host = random.choice(company.providers["shop.Orders"])
    fault = random.choice(["hang", "UNIMPLEMENTED", "INTERNAL", "NOT_FOUND", "RESOURCE_EXHAUSTED"])
    ledger.log(f"  {fault} on {host.name}")
    with (
        ledger.tolerating("a bad release", lambda request: request.kind == "unary"),
        company.alarms.fault("shop.Orders"),
    ):
        deploy(company, host, fault=fault)
        failed = int(host.run(f"{sys.executable} {HERE}/place_orders.py 200", "shop"))
        ledger.log(f"  {failed} of 200 calls failed")
        expect(failed <= 106, True, "at most 3 points more calls fail than under round robin")
        # If another client's call hangs first, all of these avoid the instance. The finding then shows the fault.
        expect(failed > 0 or fault == "hang", True, "some calls fail")
        # NOT_FOUND is a valid response, which no node can tell from a fault.
        if fault != "NOT_FOUND":
            # A finding takes three failures, and an instance that is avoided may have had fewer so far.
            host.start("buyer", "place_orders.py 1000000", "shop")
            company.alarms.await_finding(
                "shop.Orders", "service_failing", "instance_failing", "instance_ejected", "instance_overloaded"
            )
            host.stop("buyer")
        deploy(company, host)


def is_resumed(company: Company, request: Request) -> bool:
    return request.kind in ("sql", "cache") and request.is_on_stream and request.host in company.nodes


def restart(company: Company, host: Host) -> None:
    ledger = company.ledger
    ledger.log(f"  {host.name} restarts")
    then = company.as_it_is()
    with (
        ledger.tolerating(
            PORTS_INTERRUPTED, lambda request: then.entry_of(request) == host.name and not is_resumed(then, request)
        ),
        ledger.tolerating(
            ENDS_WITH_NODE,
            lambda request: request.kind in LASTING and then.may_pass(request, host) and not is_resumed(then, request),
        ),
    ):
        host.restart_node()
    company.settle()


@operation
def restart_nodes(company: Company, random: Random) -> None:
    """One of each kind: a relay, a provider, an entry node, and that of Prometheus."""
    for kind in random.sample(["c", "app", "web"], 3):
        restart(company, company.nodes[f"{kind}-{random.randint(1, 2)}"])
    restart(company, company.monitor)


@operation
def restart_all_at_once(company: Company, _random: Random) -> None:
    """As a careless playbook does. Requests may fail, but no TCP connection is lost."""

    def may_fail(request: Request) -> bool:
        # The Redis client gives up by itself during the pause.
        return not is_resumed(company, request) or "TimeoutError" in request.error

    def gave_up_connecting(request: Request) -> bool:
        return request.kind in ("sql", "cache") and not request.provider and "Timeout" in request.error

    began = time.monotonic()
    with (
        company.ledger.tolerating("all providers restart at the same time (design/restarts.md)", may_fail),
        company.alarms.fault(*company.providers, *company.nodes),
        ThreadPoolExecutor(len(company.nodes)) as pool,
    ):
        list(pool.map(Host.restart_node, company.nodes.values()))
        company.settle()
    # A relay may be the first to reach a node that returns, also for a connection that was opened long before.
    company.detours.append(
        Window("resumed", lambda request: is_resumed(company, request), start=0, end=time.monotonic())
    )
    for host in company.nodes.values():
        expect(host.metrics()["p2p_tcp_restart_resets_total"], 0, f"connections that {host.name} has reset")
    # What such a client wrote was dropped. Its node rightly reports that for 15 minutes, or until it restarts.
    dropping = {
        request.host for request in company.ledger.requests if request.start > began and gave_up_connecting(request)
    }
    if names := sorted(dropping & company.nodes.keys()):
        with company.alarms.fault(*names, "db.orders", "db.cache"):
            for name in names:
                restart(company, company.nodes[name])


@operation
def register_again(company: Company, random: Random) -> None:
    for service, hosts in company.providers.items():
        for host in hosts:
            company.register(host, service, random.choice(["--yes", f"--label build=b{random.randrange(1000)}"]))


@operation
def rotate_ca(company: Company, _random: Random) -> None:
    company.root.run("p2pctl ca rotate --yes --no-wait")
    company.distribute_ca()
    retired = [name for name, member in company.root.members().items() if member["state"] == "left"]
    company.root.run("p2pctl ca rotate --yes" + "".join(f" --force {name}" for name in retired))
    company.root.run("p2pctl certs issue --admin admin --days 3650 --out /etc/p2p/certs --force")
    company.distribute_ca()
    company.root.run("sh -c 'rm /etc/p2p/certs/ca_key.pem.retired-*'")
    for host in company.nodes.values():
        invalid = host.metrics()['p2p_certificate_renewals_total{result="invalid"}']
        expect(invalid, 0, f"renewals that {host.name} counts as invalid")


@operation
def revoke_and_replace_token(company: Company, random: Random) -> None:
    ledger = company.ledger
    laptop = company.laptop

    def issue() -> str:
        line = f"p2pctl token issue --subject contractor --ttl {TOKEN_TTL}s --scope {SCOPES['office']}"
        token = random.choice(company.coordinators).run(line)
        (laptop.folder / "laptop.token").write_text(token)
        return token

    token = issue()
    company.connect(laptop)
    company.start_clients(laptop, "shop", OFFICE)
    company.settle()
    with ledger.tolerating("the token is revoked", lambda request: request.host == laptop.name):
        random.choice(company.coordinators).run(f"p2pctl token revoke --token {token}")
        time.sleep(SPREAD)
        revoked = ledger.forbid("the token is revoked", lambda request: request.host == laptop.name)
        company.settle()
        revoked.close()
        issue()
        company.settle()
    company.stop_clients(laptop, "shop")
    laptop.stop("connect-grpc")
    laptop.stop("connect-tcp")


@operation
def add_and_retire_host(company: Company, random: Random) -> None:
    host = add_host(company, random)
    company.stop_clients(host, "shop")
    with company.ledger.tolerating(
        ENDS_WITH_NODE, lambda request: request.is_on_stream and request.provider == host.name
    ):
        company.remove(host)
        host.run("p2pctl leave --yes")
    host.power_off()


@operation
def replace_autoscaled_host(company: Company, random: Random) -> None:
    """Hosts with empty disks follow each other under one name, with their group's token."""
    coordinator = random.choice(company.coordinators)
    token = coordinator.run("p2pctl cluster join-token create --node 'web-*' --uses 10 --ttl 5m")
    host = company.new_host(f"web-{next(company.numbers)}")
    for _ in range(2):
        host.run(f"p2pctl join {token}")
        company.start_node(host)
        company.start_clients(host, "shop", BRIEF)
        company.settle()
        refusal = company.laptop.attempt(f"p2pctl join {token} --node {host.name}").stderr
        expect("its holder is alive" in refusal, True, f"a live host keeps its name ({refusal})")
        company.stop_clients(host, "shop")
        del company.nodes[host.name]
        host.stop("node")
        host.run("find /etc/p2p /var/lib/p2p-node -mindepth 1 -delete")
        company.settle()
    host.power_off()


@operation
def add_and_evict_host(company: Company, random: Random) -> None:
    host = add_host(company, random)
    ledger = company.ledger
    reason = "the host is evicted"
    with ledger.tolerating(
        reason, lambda request: host.name in (request.host, request.provider) or request.kind == "unary"
    ):
        company.remove(host)
        random.choice(company.coordinators).run(f"p2pctl cluster evict {host.name} --yes")
        time.sleep(SPREAD)
        # Its clients may still reach its own process, and nobody else's may.
        ledger.forbid(
            reason, lambda request: request.host != host.name and request.provider == host.name and not request.error
        )
        host.stop("orders", signal.SIGKILL)
        ledger.forbid(
            reason, lambda request: request.host == host.name and (bool(request.error) or request.provider != host.name)
        )
    company.settle()
    company.stop_clients(host, "shop")
    host.power_off()


@operation
def restore_worker(company: Company, random: Random) -> None:
    # Behind NAT, a restored worker cannot be distinguished from a copy, and has to join again.
    host = random.choice(
        [node for node in company.nodes.values() if node not in company.coordinators and not node.behind_nat]
    )
    host.take_snapshot()
    await_renewal(host)
    newer = host.certificate_expiry()
    with crash_of(company, host):
        host.restore_snapshot()
    wait_for(lambda: host.certificate_expiry() >= newer, f"{host.name} renews", CERTIFICATE_TTL, interval=1)


@operation
def restore_coordinator(company: Company, random: Random) -> None:
    host = random.choice(company.coordinators)
    created = json.loads(host.run("p2pctl cluster join-token create --node laptop -o json"))
    host.take_snapshot()
    host.run(f"p2pctl cluster join-token revoke {created['id']}")
    time.sleep(SPREAD)
    with crash_of(company, host):
        host.restore_snapshot()
    refusal = company.laptop.attempt(f"p2pctl join {created['token']} --node laptop").stderr
    expect("the join token is not valid" in refusal, True, f"a revoked join token is refused ({refusal})")


@operation
def promote_standby(company: Company, _random: Random) -> None:
    with (
        company.ledger.tolerating("the database has no primary", lambda request: request.kind in NEED_DATABASE),
        company.alarms.fault("db.orders", "shop-api"),
    ):
        company.primary.stop("postgresql", signal.SIGINT)
        company.alarms.await_finding("db.orders", "no_provider")
        company.alarms.await_alert("db.orders", "P2pNoProvider")
        company.standby.run("pg_ctl promote -D dba/data", "dba")
        company.primary, company.standby = company.standby, company.primary
        company.standby.run("touch dba/data/standby.signal", "dba")
        company.start_postgresql(company.standby)
        company.settle()


@operation
def lose_coordinator(company: Company, random: Random) -> None:
    host = random.choice(company.coordinators)
    with company.alarms.fault(host.name):
        with crash_of(company, host):
            del company.nodes[host.name]
            host.stop("node", signal.SIGKILL)
        company.alarms.await_finding(host.name, "node_down")
        # Long enough for renewals to fall due, and short of the third of their lifetime that other CAs have left.
        company.alarms.await_alert(host.name, "P2pNodeDown")
        company.ledger.log(f"  {host.name} returns")
        host.start_node()
    company.nodes[host.name] = host


@operation
def short_outage(company: Company, random: Random) -> None:
    """An entry node loses its network. Its open TCP connections, direct and relayed, must survive."""
    host = company.nodes[f"web-{random.randint(1, 2)}"]

    # No connection outlasts its certificates, which are short here. A renewal proves those of both ends anew.
    await_renewal(host)
    peers = [company.primary, company.standby, *company.coordinators]
    remaining = {peer: peer.certificate_expiry() - time.time() for peer in peers}
    # TCP's backoff may double the outage, and a certificate of the last seconds may not be proved yet.
    expiring = [
        peer for peer, left in remaining.items() if left < 2 * OUTAGE or CERTIFICATE_TTL - 3 < left <= CERTIFICATE_TTL
    ]

    def may_fail(request: Request) -> bool:
        is_open_tcp = request.host == host.name and request.kind in ("sql", "cache") and request.is_on_stream
        # The Redis client gives up by itself, as it would on a direct connection.
        return company.entry_of(request) == host.name and (not is_open_tcp or "TimeoutError" in request.error)

    def may_expire(request: Request) -> bool:
        is_cut_off = company.entry_of(request) == host.name and request.opened < start + 2 * OUTAGE + LAST_CALLS
        return is_cut_off and request.kind in LASTING and any(then.may_pass(request, peer) for peer in expiring)

    start, then = time.monotonic(), company.as_it_is()
    company.ledger.may_fail.append(
        Window("a certificate expires in an outage (limits-and-timings.md)", may_expire, end=start + CERTIFICATE_TTL)
    )
    # When the network returns, a relay may connect before TCP repeats its attempt on the direct path.
    detour = Window("the direct path is not back yet", lambda request: company.entry_of(request) == host.name)
    company.detours.append(detour)
    time.sleep(1)
    company.ledger.log(f"  {host.name} is offline; expiring meanwhile: {[peer.name for peer in expiring]}")
    with (
        company.ledger.tolerating("the network is down", may_fail),
        company.alarms.fault(host.name, *company.providers),
    ):
        host.go_offline(OUTAGE)
        company.settle()
    detour.close()


@operation
def cut_uplink_of_office(company: Company, _random: Random) -> None:
    """A new host shares the NAT of the one with Redis. Its clients of Redis must not notice."""
    [server] = company.providers["db.cache"]
    number = next(company.numbers)
    host = Host(f"web-{number}", number, beside=server)
    company.join(host, company.root)
    company.settle()
    company.start_clients(host, "shop", ["cache:steady", "cache:brief"])
    company.settle()
    # Certificates are short here, and cannot be renewed meanwhile.
    wait_for(
        lambda: all(node.certificate_expiry() - time.time() > 2 * OUTAGE for node in (host, server)),
        "both have certificates that outlast the outage",
        CERTIFICATE_TTL,
        interval=1,
    )
    with (
        company.ledger.tolerating("the uplink is down", lambda request: request.host != host.name),
        company.alarms.fault(host.name, server.name, *company.providers),
    ):
        server.go_offline(OUTAGE)
        company.settle()
        # What was opened through a relay ends late, after TCP's backoff.
        time.sleep(OUTAGE)
    company.stop_clients(host, "shop")
    del company.nodes[host.name]
    host.run("p2pctl leave --yes")
    host.power_off()


@operation
def close_port(company: Company, _random: Random) -> None:
    """A new host boots into a security group that omits the node's port. Its node still joins the others."""
    number = next(company.numbers)
    host = Host(f"web-{number}", number)
    coordinator = company.root
    token = coordinator.run(f"p2pctl cluster join-token create --node {host.name} --ttl 40s")
    host.run(f"p2pctl join {token}")
    namespaces.drop(host.name, "wall", "iifname eth0 tcp dport 8001")
    with company.alarms.fault(host.name):
        company.start_node(host)
        company.alarms.await_finding(host.name, "node_unreachable")
        company.alarms.await_alert("", "P2pNodeUnreachable")
        namespaces.on(host.name, "nft delete table ip wall")
        company.settle()
    del company.nodes[host.name]
    host.run("p2pctl leave --yes")
    host.power_off()
