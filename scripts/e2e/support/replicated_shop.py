"""PostgreSQL with a standby, set up by the commands of docs/databases.md, and clients that write to it."""

import shlex
import signal
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from harness.host import Host
from harness.process import TIMEOUT, run, wait_for

from . import guides, pooled_writer
from .on_host import doctor_findings
from .pooled_writer import POOL, SINGLE_USE

CLIENTS = ["web-1", "web-2", "web-3"]
DATA = "postgres/data"


class Write(NamedTuple):
    time: float
    connection: str
    outcome: str


def block(heading: str, language: str) -> str:
    return guides.blocks("databases.md", heading, language)[0]


def as_postgres(host: Host, line: str) -> str:
    """These hosts share their file system, so each has its own folder for PostgreSQL's socket and password."""
    return f"env PGHOST={host.folder}/postgres PGPASSFILE={host.folder}/postgres/pgpass {line}"


def sql(host: Host, statement: str) -> str:
    return host.run(as_postgres(host, shlex.join(["psql", "-XAtc", statement])), "postgres")


def start_postgresql(host: Host) -> None:
    line = f"postgres -D {DATA} -F -h 127.0.0.1 -k {host.folder}/postgres -c cluster_name={host.name}"
    host.start("postgresql", as_postgres(host, line), "postgres", ready="ready to accept")


def start_health_url(host: Host) -> None:
    host.start("role", as_postgres(host, "python3 pg-role"), "postgres")


def execute(host: Host, line: str) -> None:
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


def writes(client: Host) -> list[Write]:
    lines = client.processes["writer"].output().split("\n")[:-1]
    fields = (line.split(" ", 2) for line in lines)
    return [Write(float(at), connection, outcome) for at, connection, outcome in fields]


def await_writes(client: Host, server: Host, since: float) -> float:
    """Returns the time by which each of the client's connections has written to `server`."""

    def first_times() -> dict[str, float] | None:
        first: dict[str, float] = {}
        for write in writes(client):
            if write.time > since and write.outcome == server.name:
                first.setdefault(write.connection, write.time)
        return first if set(first) == {*POOL, SINGLE_USE} else None

    description = f"all connections of {client.name} write to {server.name}"
    return max(wait_for(first_times, description, 2 * TIMEOUT, interval=0.2).values())


def await_replication(primary: Host, standby: Host) -> None:
    count = "select count(*) from orders"
    written = int(sql(primary, count))
    wait_for(lambda: int(sql(standby, count)) > written, f"{standby.name} replicates", interval=0.5)
    assert sql(standby, "select pg_is_in_recovery()") == "t"


class Shop:
    """db-1 is the primary, db-2 its standby, and the clients write. `offer` has the commands for db.orders."""

    def __init__(self, hosts: Callable[..., list[Host]], offer: str, clients: Sequence[str] = CLIENTS) -> None:
        *self.clients, self.db_1, self.db_2 = hosts(*clients, "db-1", "db-2")
        self.coordinator = self.clients[0]
        run("sh", "-c", "id postgres 2>&1 || useradd --system --user-group --no-log-init postgres")
        for host in self.db_1, self.db_2:
            self.install(host)
        sql(self.db_1, "create user replicator replication password 'black-tea'")
        sql(self.db_1, "create user shop password 'green-tea'")
        sql(self.db_1, "create table orders (server text); grant all on orders to shop")
        self.follow(block("Replicate through the cluster", "sh skip"))
        self.follow(block("Create the standby", "sh skip"))
        self.follow(offer)
        for client in self.clients:
            client.start("writer", pooled_writer.__file__, "shop")
        self.await_writes(self.db_1)
        await_replication(self.db_1, self.db_2)

    def install(self, host: Host) -> None:
        host.run("install -d -o postgres postgres")
        host.run(f"initdb --no-sync --auth-local=peer --auth-host=scram-sha-256 --locale=C -EUTF8 {DATA}", "postgres")
        with (host.folder / DATA / "pg_hba.conf").open("a") as rules:
            rules.write(block("Replicate through the cluster", "log"))
        host.run("sh -c \"umask 077; echo '*:*:*:replicator:black-tea' >postgres/pgpass\"", "postgres")
        (host.folder / "pg-role").write_text(block("Serve the health URL without Patroni", "python"))
        start_postgresql(host)
        start_health_url(host)

    def follow(self, commands: str) -> dict[str, float]:
        """Returns the time at which each command began."""
        places = {
            "a coordinator": [self.coordinator],
            "db-1": [self.db_1],
            "db-2": [self.db_2],
            "db-1 and db-2": [self.db_1, self.db_2],
        }
        began = {}
        for host, line in guides.steps(commands, places):
            began[line] = time.monotonic()
            execute(host, line)
        return began

    def await_writes(self, server: Host) -> None:
        now = time.monotonic()
        for client in self.clients:
            await_writes(client, server, now)

    def await_down(self, host: Host) -> float:
        """Returns the time by which all clients' nodes have declared the host down."""

        def is_down() -> bool:
            return all(client.members()[host.name]["state"] == "down" for client in self.clients)

        wait_for(is_down, f"{host.name} is down", interval=0.2)
        return time.monotonic()

    def severity(self, check: str) -> str | None:
        found = (finding for finding in doctor_findings(self.coordinator) if finding["check"] == check)
        return next((finding["severity"] for finding in found), None)
