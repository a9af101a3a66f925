"""PostgreSQL fails over by the commands of docs/databases.md, while pools on three hosts write (`one_active`)."""

import json
import re
import shlex
import signal
import threading
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from harness import servers
from harness.process import ROOT, TIMEOUT, run, wait_for

from .support import pooled_writer
from .support.on_host import doctor_findings
from .support.pooled_writer import POOL, SINGLE_USE

pytestmark = pytest.mark.namespaces

GUIDE = Path(ROOT, "docs/databases.md").read_text()
# The aim is 5 s, and a busy machine gets twice that. Without `one_active`, pools hang for about 17 s.
RECOVERY_SECONDS = 10
DATA = "postgres/data"


class Write(NamedTuple):
    time: float
    connection: str
    outcome: str


def block(heading, language):
    section = GUIDE.partition(f"# {heading}\n")[2]
    return re.search(rf"^```{language}\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)[1]


def as_postgres(host, line):
    """These hosts share their file system, so each has its own folder for PostgreSQL's socket and password."""
    return f"env PGHOST={host.folder}/postgres PGPASSFILE={host.folder}/postgres/pgpass {line}"


def sql(host, statement):
    return host.run(as_postgres(host, shlex.join(["psql", "-XAtc", statement])), "postgres")


def start_postgresql(host):
    line = f"postgres -D {DATA} -F -h 127.0.0.1 -k {host.folder}/postgres -c cluster_name={host.name}"
    host.start("postgresql", as_postgres(host, line), "postgres", ready="ready to accept")


def start_health_url(host):
    host.start("role", as_postgres(host, "python3 pg-role"), "postgres")


def execute(host, line):
    """These hosts have neither systemd nor sudo."""
    line = line.replace("/var/lib/postgresql/17/main", DATA)
    if line.startswith("systemctl stop postgresql"):
        host.stop("postgresql", signal.SIGINT)
    elif line.startswith("systemctl start postgresql"):
        start_postgresql(host)
    elif line.startswith("sudo -u postgres "):
        host.run(as_postgres(host, line.removeprefix("sudo -u postgres ")), "postgres")
    else:
        host.run(line.partition("  # ")[0])


def set_connected(host, is_connected):
    run("ip", "link", "set", f"to-{host.name}", *(["master", "internet"] if is_connected else ["nomaster"]))


def writes(client):
    lines = client.processes["writer"].output().split("\n")[:-1]
    fields = (line.split(" ", 2) for line in lines)
    return [Write(float(at), connection, outcome) for at, connection, outcome in fields]


def await_writes(client, server, since):
    """Returns the time by which each of the client's connections has written to `server`."""

    def first_times():
        first = {}
        for write in writes(client):
            if write.time > since and write.outcome == server.name:
                first.setdefault(write.connection, write.time)
        return first if set(first) == {*POOL, SINGLE_USE} else None

    description = f"all connections of {client.name} write to {server.name}"
    return max(wait_for(first_times, description, 2 * TIMEOUT, interval=0.2).values())


def await_replication(primary, standby):
    count = "select count(*) from orders"
    written = int(sql(primary, count))
    wait_for(lambda: int(sql(standby, count)) > written, f"{standby.name} replicates", interval=0.5)
    assert sql(standby, "select pg_is_in_recovery()") == "t"


class Shop:
    """db-1 is the primary, db-2 its standby, and the three clients write."""

    def __init__(self, hosts, stack):
        *self.clients, self.db_1, self.db_2 = hosts("web-1", "web-2", "web-3", "db-1", "db-2")
        self.coordinator = self.clients[0]
        run("sh", "-c", "id postgres 2>&1 || useradd --system --user-group --no-log-init postgres")
        for host in self.db_1, self.db_2:
            self.install(host)
        sql(self.db_1, "create user replicator replication password 'black-tea'")
        sql(self.db_1, "create user shop password 'green-tea'")
        sql(self.db_1, "create table orders (server text); grant all on orders to shop")
        self.follow(block("Replicate through the cluster", "sh skip"))
        self.follow(block("Create the standby", "sh skip"))
        self.follow(block("Database failover", "sh skip"))
        for client in self.clients:
            client.start("writer", pooled_writer.__file__, "shop")
        self.await_writes(self.db_1)
        await_replication(self.db_1, self.db_2)

    def install(self, host):
        host.run("install -d -o postgres postgres")
        host.run(f"initdb --no-sync --auth-local=peer --auth-host=scram-sha-256 --locale=C -EUTF8 {DATA}", "postgres")
        with (host.folder / DATA / "pg_hba.conf").open("a") as rules:
            rules.write(block("Replicate through the cluster", "log"))
        host.run("sh -c \"umask 077; echo '*:*:*:replicator:black-tea' >postgres/pgpass\"", "postgres")
        (host.folder / "pg-role").write_text(block("Serve the health URL without Patroni", "python"))
        start_postgresql(host)
        start_health_url(host)

    def follow(self, commands):
        places = {
            "# On a coordinator": [self.coordinator],
            "# On db-1": [self.db_1],
            "# On db-2": [self.db_2],
            "# On db-1 and db-2": [self.db_1, self.db_2],
        }
        for line in commands.replace("\\\n", "").splitlines():
            if line.startswith("#"):
                place = places[line]
                continue
            for host in place:
                execute(host, line)

    def await_writes(self, server):
        now = time.monotonic()
        for client in self.clients:
            await_writes(client, server, now)

    def await_down(self, host):
        """Returns the time by which all clients' nodes have declared the host down."""

        def is_down():
            return all(client.members()[host.name]["state"] == "down" for client in self.clients)

        wait_for(is_down, f"{host.name} is down", interval=0.2)
        return time.monotonic()

    def severity(self, check):
        found = (finding for finding in doctor_findings(self.coordinator) if finding["check"] == check)
        return next((finding["severity"] for finding in found), None)


@pytest.fixture
def postgresql():
    """As a fixture, it also runs before a test enters its namespaces, from which no registry can be reached."""
    servers.install_postgresql()


@pytest.mark.parametrize("fault", ["power_cut", "partition"])
def test_pools_move_to_the_new_primary_and_stay_when_the_old_one_returns(postgresql, hosts, stack, fault):
    shop = Shop(hosts, stack)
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
    shop = Shop(hosts, stack)
    policy = shop.coordinator.run("p2pctl policy get")
    route = {"methods": ["db.orders/*"], "queue_timeout": "60s"}
    (shop.coordinator.folder / "policy.yaml").write_text(f"{policy}\nroutes: [{json.dumps(route)}]\n")
    shop.coordinator.run("p2pctl policy apply policy.yaml")
    done = threading.Event()
    stack.callback(done.set)

    def collect_findings():
        seen, previous = set(), set()
        while not done.wait(0.5):
            findings = json.loads(shop.coordinator.get("/health?stats"))["stats"]["findings"]
            current = {(finding["check"], finding["subject"]) for finding in findings}
            # Between `enable` and its first check, the only instance of db.orders-1 is no provider.
            seen |= current - ({("no_provider", "db.orders-1")} - previous)
            previous = current
        return seen

    start = time.monotonic()
    findings = pool.submit(collect_findings)
    shop.follow(block("Switch over as planned", "sh skip"))
    shop.await_writes(shop.db_2)
    await_replication(shop.db_2, shop.db_1)
    done.set()

    for client in shop.clients:
        single_use = [write for write in writes(client) if write.connection == SINGLE_USE and write.time > start]
        assert {write.outcome for write in single_use} <= {"db-1", "db-2"}
    assert findings.result() == set()
    # The new primary has every write that a client saw succeed.
    acknowledged = sum(write.outcome == "db-1" for client in shop.clients for write in writes(client))
    assert int(sql(shop.db_2, "select count(*) from orders where server = 'db-1'")) >= acknowledged
