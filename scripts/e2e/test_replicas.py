"""The recipes of docs/replicas.md, with real servers and stock drivers."""

import signal
import sys
from pathlib import Path

import pytest
import yaml
from p2p_plan import p2p_plan

from harness import servers
from harness.process import ROOT, wait_for

CLIENT = f"{sys.executable} {ROOT}/scripts/samples/replica_client.py"
GROUPS = {"db": ["db-1", "db-2", "db-3"], "web": ["web-1"], "all": ["web-1", "db-1", "db-2", "db-3"]}
POLICY = """workloads: {shop: {nodes: ["web-*"], user: shop}, dba: {nodes: ["db-*"], user: dba}}
access: [{methods: ["*"], allow: ["workload:shop", "workload:dba"]}]
providers: [{services: ["*"], nodes: ["db-*"]}]
"""
ELECTION = 120
PASSWORD = "replicas"
REDIS_CLI = f"redis-cli --no-auth-warning -a {PASSWORD}"
REDIS_LOGIN = f"requirepass {PASSWORD}", f"masterauth {PASSWORD}"


def start_redis(host, ip, program, *lines):
    # Redis and Sentinel keep their roles in this file.
    file = host.folder / ip / f"{program}.conf"
    if not file.exists():
        file.write_text("\n".join([f"bind {ip}", f"dir {file.parent}", *lines, ""]))
        host.run(f"chown dba {file}")
    is_sentinel = program == "sentinel"
    ready = "+monitor" if is_sentinel else "Ready to accept"
    host.start(f"{program}-{ip}", f"redis-server {file} {'--sentinel' * is_sentinel}", "dba", ready=ready)


def await_replication(replicas):
    def is_in_sync(host, ip):
        info = host.run(f"{REDIS_CLI} -h {ip} info replication")
        return "master_link_status:up" in info or "state=online" in info

    wait_for(lambda: all(is_in_sync(host, ip) for ip, host in replicas.items()), "replication", ELECTION, interval=1)


class Mongo:
    heading = "MongoDB"
    size = 3

    def start(self, host, ip):
        line = f"mongod --replSet shop --bind_ip {ip} --dbpath {ip} --nounixsocket"
        host.start(f"server-{ip}", line, "dba", ready="Waiting for connections")

    def form(self, replicas):
        config = {"_id": "shop", "members": [{"_id": number, "host": ip} for number, ip in enumerate(replicas)]}
        client = "import pymongo; pymongo.MongoClient('127.77.1.1', directConnection=True)"
        replicas["127.77.1.1"].run(f"{sys.executable} -c \"{client}.admin.command('replSetInitiate', {config})\"")


class Sentinel:
    heading = "Redis Sentinel"
    size = 3

    def start(self, host, ip):
        role = "replicaof 127.77.1.1 6379" * (ip != "127.77.1.1")
        start_redis(host, ip, "server", f"replica-announce-ip {ip}", "appendonly yes", *REDIS_LOGIN, role)
        # After a split vote, the next election waits for twice the failover-timeout.
        times = "sentinel down-after-milliseconds shop 15000", "sentinel failover-timeout shop 15000"
        monitor = "sentinel monitor shop 127.77.1.1 6379 2", f"sentinel auth-pass shop {PASSWORD}"
        start_redis(host, ip, "sentinel", f"sentinel announce-ip {ip}", f"requirepass {PASSWORD}", *monitor, *times)

    def form(self, replicas):
        await_replication(replicas)

        def knows_all(host, ip):
            return "slaves=2,sentinels=3" in host.run(f"{REDIS_CLI} -h {ip} -p 26379 info sentinel")

        wait_for(lambda: all(knows_all(host, ip) for ip, host in replicas.items()), "the Sentinels meet", interval=1)


class Cluster:
    heading = "Redis Cluster"
    size = 6

    def start(self, host, ip):
        cluster = "cluster-enabled yes", f"cluster-announce-ip {ip}"
        start_redis(host, ip, "server", *cluster, "appendonly yes", *REDIS_LOGIN)

    def form(self, replicas):
        addresses = " ".join(f"{ip}:6379" for ip in replicas)
        create = f"{REDIS_CLI} --cluster create {addresses} --cluster-replicas 1 --cluster-yes"
        replicas["127.77.1.1"].run(create, "dba")
        await_replication(replicas)


@pytest.fixture(params=[Sentinel, Cluster, pytest.param(Mongo, marks=pytest.mark.heavy)])
def recipe(request):
    if request.param is Mongo:
        servers.install_from_conda("mongodb", "mongod")
    else:
        servers.install_redis()
    return request.param()


def table_of(recipe, replicas):
    """The manual's rows for replica 1, repeated for each."""
    section = Path(ROOT, "docs/replicas.md").read_text().partition(f"### {recipe.heading}")[2]
    rows = section.split("```")[1].removeprefix("yaml")
    own = (
        rows.replace("127.77.1.1", ip).replace(".r1", f".r{ip[-1]}").replace("db-1", replica.name)
        for ip, replica in replicas.items()
    )
    return yaml.safe_load("".join(own))


@pytest.mark.namespaces
def test_a_replica_set_outlasts_restarts_a_lost_primary_and_a_cold_start(hosts, recipe):
    web, *databases = fleet = hosts(*GROUPS["all"])
    replicas = {f"127.77.1.{number + 1}": databases[number % 3] for number in range(recipe.size)}
    (web.folder / "policy.yaml").write_text(POLICY)
    web.run("p2pctl policy apply policy.yaml")
    for host in fleet:
        plan = p2p_plan(table_of(recipe, replicas), GROUPS, host.name)
        host.configure(services=plan["services"], listeners=plan["listeners"])
        host.run("p2pctl config reload")
    for ip, host in replicas.items():
        host.run(f"install -d -o dba {ip}")
        recipe.start(host, ip)
    client = f"env REDIS_PASSWORD={PASSWORD} {CLIENT} {type(recipe).__name__.lower()}"

    def run_client(verb):
        return wait_for(lambda: web.attempt(f"{client} {verb}", "shop").stdout.split(), verb, ELECTION, interval=1)

    def all_serve():
        members = [member for host in fleet for member in host.members().values()]
        return len(members) == len(fleet) ** 2 and all(
            member["state"] == "alive" and "service_states" not in member for member in members
        )

    wait_for(all_serve, "all replicas serve", interval=0.5)
    recipe.form(replicas)
    run_client("count")
    first = run_client("primary")
    writer = web.start("writer", f"{client} write", "shop", ready="wrote")
    for host in fleet:
        host.restart_node()
        wait_for(all_serve, f"{host.name} is back", interval=0.5)
    [count] = run_client("count")
    web.await_output("writer", f"wrote {int(count) + 10}\n")
    assert writer.alive()
    web.stop("writer")
    assert run_client("primary") == first
    assert [host.metrics()["p2p_tcp_restart_resets_total"] for host in fleet] == [0] * len(fleet)

    replicas[first[0]].stop(f"server-{first[0]}", signal.SIGKILL)
    wait_for(lambda: run_client("primary")[0] != first[0], "an election", ELECTION, interval=2)
    assert int(run_client("count")[0]) > int(count)

    for host in fleet:
        for name in set(host.processes) - {"init"}:
            host.stop(name, signal.SIGKILL)
    for ip, host in replicas.items():
        recipe.start(host, ip)
    for host in reversed(fleet):
        host.start_node()
    wait_for(all_serve, "all return", interval=0.5)
    assert int(run_client("count")[0]) > int(count)
