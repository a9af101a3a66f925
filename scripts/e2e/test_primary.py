"""PostgreSQL fails over by the commands of docs/databases.md, while pools on three hosts write (`one_active`)."""

import json
import signal
import threading
import time

import pytest

from harness.process import TIMEOUT, run, wait_for

from .support.pooled_writer import SINGLE_USE
from .support.replicated_shop import (
    Shop,
    await_replication,
    await_writes,
    block,
    sql,
    start_health_url,
    start_postgresql,
    writes,
)

pytestmark = pytest.mark.namespaces

# The aim is 5 s, and a busy machine gets twice that. Without `one_active`, pools hang for about 17 s.
RECOVERY_SECONDS = 10
# A switchover may take 15 s before it is an outage. Nodes count whole seconds.
SWITCHOVER_SECONDS = 14


def start_shop(hosts):
    # On a busy machine, the health URL can miss the default timeout, which takes a working primary out.
    offer = block("Database failover", "sh skip").replace("--one-active", "--one-active --health-timeout 20s")
    return Shop(hosts, offer)


def set_connected(host, is_connected):
    run("ip", "link", "set", f"to-{host.name}", *(["master", "internet"] if is_connected else ["nomaster"]))


@pytest.mark.parametrize("fault", ["power_cut", "partition"])
def test_pools_move_to_the_new_primary_and_stay_when_the_old_one_returns(postgresql, hosts, fault):
    shop = start_shop(hosts)
    old, new = shop.db_1, shop.db_2

    # The cable goes first, since a host without power sends no reset.
    set_connected(old, False)
    if fault == "power_cut":
        old.stop("node", signal.SIGKILL)
        old.stop("role", signal.SIGKILL)
        old.stop("postgresql", signal.SIGQUIT)
    shop.follow(block("Fail over after a crash", "sh skip"))
    declared_down = shop.await_down(old)
    moved = {client: await_writes(client, new, since=0) for client in shop.clients}
    assert max(moved.values()) < declared_down + RECOVERY_SECONDS

    set_connected(old, True)
    if fault == "power_cut":
        start_postgresql(old)
        start_health_url(old)
        old.start_node()
    wait_for(lambda: shop.severity("split_brain") == "critical", "doctor sees two primaries", 2 * TIMEOUT, interval=1)
    for client in shop.clients:
        wait_for(lambda client=client: client.members()[old.name]["state"] == "alive", "db-1 is back", interval=0.2)
    # A balancer would give some of these new connections to the old primary.
    for _ in range(5):
        shop.await_writes(new)

    rebuild = block("Create the standby", "sh skip").replace("db-2", "db-1").replace("db.orders-1", "db.orders-2")
    old.run("p2pctl services drain db.orders")
    shop.follow(rebuild)
    old.run("p2pctl services enable db.orders")
    await_replication(new, old)
    wait_for(lambda: shop.severity("split_brain") is None, "the finding ends", interval=1)
    for client in shop.clients:
        assert {write.outcome for write in writes(client) if write.time > moved[client]} == {new.name}


def test_a_planned_switchover_fails_no_new_connection_and_raises_no_finding(postgresql, hosts, stack, pool):
    shop = start_shop(hosts)
    policy = shop.coordinator.run("p2pctl policy get")
    route = {"methods": ["db.orders/*"], "queue_timeout": "60s"}
    (shop.coordinator.folder / "policy.yaml").write_text(f"{policy}\nroutes: [{json.dumps(route)}]\n")
    shop.coordinator.run("p2pctl policy apply policy.yaml")
    done = threading.Event()
    stack.callback(done.set)

    def collect_findings():
        seen = []
        while not done.wait(0.5):
            asked_at = time.monotonic()
            findings = json.loads(shop.coordinator.get("/health?stats"))["stats"]["findings"]
            answered_at = time.monotonic()
            seen += [((finding["check"], finding["subject"]), asked_at, answered_at) for finding in findings]
        return seen

    start = time.monotonic()
    findings = pool.submit(collect_findings)
    began = shop.follow(block("Switch over as planned", "sh skip"))
    ended = time.monotonic()
    shop.await_writes(shop.db_2)
    await_replication(shop.db_2, shop.db_1)
    done.set()

    for client in shop.clients:
        single_use = [write for write in writes(client) if write.connection == SINGLE_USE and write.time > start]
        assert {write.outcome for write in single_use} <= {"db-1", "db-2"}
    drained = began["p2pctl services drain db.orders --wait 2s --end-streams"]
    resumed = await_writes(shop.coordinator, shop.db_2, since=start)
    # Empty, unless the machine is so slow that the switchover is an outage.
    outage = drained + SWITCHOVER_SECONDS, resumed
    # From `enable` to its first passed check, the only instance of db.orders-1 is still unhealthy.
    enabling = began["p2pctl services enable db.orders-1"], ended
    windows = {
        ("no_provider", "db.orders"): outage,
        ("no_provider", "db.orders-1"): enabling,
        ("instance_failing", "db.orders-1"): enabling,
    }
    for finding, asked_at, answered_at in findings.result():
        assert finding in windows
        opens, closes = windows[finding]
        assert opens < closes and opens < answered_at and asked_at < closes, finding
    # The new primary has every write that a client saw succeed.
    acknowledged = sum(write.outcome == "db-1" for client in shop.clients for write in writes(client))
    assert int(sql(shop.db_2, "select count(*) from orders where server = 'db-1'")) >= acknowledged
