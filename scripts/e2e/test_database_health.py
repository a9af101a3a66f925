"""Health checks in the protocols of databases, against real servers."""

import json
import os
import signal
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psycopg
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from harness import servers
from harness.process import TIMEOUT, free_ports, run, wait_for

from .support.findings import findings, fix_of
from .support.server import hang_up, serve_http, serve_tcp

OFTEN = "--health-interval=200ms"


def postgres(cluster, stack, port):
    command = [*servers.create_postgresql(cluster, str(port)), "--max_connections=8"]
    server = cluster.run("postgres", command)
    stack.callback(server.stop, signal.SIGINT)
    return server.await_output("ready to accept connections")


def mysql(cluster, stack, port):
    return servers.start_mariadb(cluster, port, "--max-connections=10")


def redis_server(cluster, stack, port, *options):
    servers.install_redis()
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", "", *options]
    return cluster.run(f"redis-{port}", command).await_port(port)


def memcached(cluster, stack, port):
    usr = servers.unpack_with_dependencies("memcached")
    command = [*servers.AS_NOBODY, usr / "bin/memcached", "--listen=127.0.0.1", f"--port={port}"]
    return cluster.run("memcached", command).await_port(port)


def amqp(cluster, stack, port):
    return servers.start_rabbitmq(cluster, stack, port)


STARTS = {"postgres": postgres, "mysql": mysql, "redis": redis_server, "memcached": memcached, "amqp": amqp}


def register(pair, scheme, port, *flags):
    """Returns the command's output."""
    command = "services", "register", "db", f"--upstream={scheme}://127.0.0.1:{port}", *flags
    done = pair.cluster.attempt(*command, at=pair.provider.address)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def open_to_clients(pair):
    pair.awaits("db", "serving")
    pair.allow("db")
    return pair.listen("db")


def upstream(pair):
    return json.loads(pair.services("list", "-o", "json"))["items"][0]["upstreams"][0]


def descendants(pid):
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            for child in children.read_text().split():
                yield int(child)
                yield from descendants(child)


@contextmanager
def frozen(server):
    pids = [server.pid, *descendants(server.pid)]

    def send(how):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, how)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


def await_checks(pair, count):
    """Waits for that many checks of another service, which has the shortest interval."""
    checks = []

    def count_check(request):
        checks.append(1)
        request.respond(204)

    with ExitStack() as stack:
        pair.register("ticks", serve_http(stack, count_check), "http", "--health-url=/", "--health-interval=100ms")
        wait_for(lambda: len(checks) >= count, f"{count} checks", 4 * TIMEOUT, interval=0.2)
        pair.services("deregister", "ticks", "--yes")


@pytest.mark.parametrize("scheme", [*list(STARTS)[:-1], pytest.param("amqp", marks=pytest.mark.heavy)])
def test_a_frozen_server_is_a_finding_until_it_thaws_and_passes_for_no_other(pair, stack, scheme):
    (port,) = free_ports(1)
    server = STARTS[scheme](pair.cluster, stack, port)
    for other in STARTS.keys() - {scheme}:
        output = register(pair, other, port, "--health-timeout=500ms")
        assert "not serving" in output and "if this is no " in output, other
    register(pair, scheme, port, OFTEN, "--health-timeout=2s")
    listener = open_to_clients(pair)
    assert upstream(pair)["url"] == f"tcp://127.0.0.1:{port}" and upstream(pair)["database"] == scheme

    with frozen(server), socket.create_connection(("127.0.0.1", listener)):
        wait_for(lambda: "does not answer the health check" in upstream(pair)["problem"], "the problem", interval=0.2)
        wait_for(lambda: ("instance_failing", "db") in findings(pair.provider), "the finding", interval=0.2)
        assert "tcp://" not in pair.provider.get("/health?stats")[1], "that would hide the hang"
    wait_for(lambda: upstream(pair)["healthy"], "it is healthy again", interval=0.2)


@pytest.mark.smoke
def test_new_connections_avoid_a_frozen_instance_and_open_ones_stay(pair, stack):
    ports = free_ports(2)
    first, _ = (redis_server(pair.cluster, stack, port, "--requirepass", "tea") for port in ports)
    register(pair, "redis", ports[0], OFTEN, "--instance=a")
    listener = open_to_clients(pair)

    def connect():
        once = Retry(NoBackoff(), 0)
        return stack.enter_context(redis.Redis(port=listener, password="tea", socket_timeout=TIMEOUT, retry=once))

    def port_of(client):
        return client.info("server")["tcp_port"]

    existing = connect()
    connection = existing.client_id()
    register(pair, "redis", ports[1], OFTEN, "--instance=b")
    with frozen(first):
        wait_for(lambda: not upstream(pair)["healthy"], "a is unhealthy", interval=0.2)
        assert {port_of(connect()) for _ in range(6)} == {ports[1]}
    wait_for(lambda: port_of(connect()) == ports[0], "a gets connections again", interval=0.2)
    assert existing.client_id() == connection


@pytest.mark.parametrize("scheme", ["postgres", "mysql"])
def test_a_long_query_at_the_connection_limit_stays_healthy_and_fills_no_log(pair, stack, scheme):
    (port,) = free_ports(1)
    server = STARTS[scheme](pair.cluster, stack, port)
    register(pair, scheme, port, "--health-interval=100ms")
    listener = str(open_to_clients(pair))
    query = {
        "postgres": ["psql", "-h", "127.0.0.1", "-p", listener, "-U", "shop", "-c", "select pg_sleep(300)", "postgres"],
        "mysql": ["mariadb", "--no-defaults", "-h", "127.0.0.1", "-P", listener, "-u", "shop", "-e", "do sleep(300)"],
    }[scheme]
    clients = [pair.cluster.run("client", query) for _ in range(14)]
    wait_for(lambda: "too many" in clients[0].output().lower(), "the server is full")
    pair.services("enable", "db", "--wait=20s")

    await_checks(pair, 20)
    before = server.output()
    await_checks(pair, 200)
    assert server.output().count("\n") - before.count("\n") <= 3, server.output()
    assert upstream(pair)["healthy"] and any(client.child.poll() is None for client in clients)


def test_a_working_pool_hides_neither_a_hung_postmaster_nor_a_smart_shutdown(pair, stack):
    (port,) = free_ports(1)
    server = postgres(pair.cluster, stack, port)
    register(pair, "postgres", port, "--health-interval=1s")
    login = {"host": "127.0.0.1", "port": open_to_clients(pair), "user": "shop", "dbname": "postgres"}
    session = stack.enter_context(psycopg.connect(**login, autocommit=True))

    def has_problem(text):
        return session.execute("select 1").fetchone() and text in upstream(pair)["problem"]

    os.kill(server.pid, signal.SIGSTOP)
    stack.callback(os.kill, server.pid, signal.SIGCONT)
    with socket.create_connection(("127.0.0.1", login["port"])):
        wait_for(lambda: has_problem("does not answer"), "the hang is noticed", interval=0.1)
    os.kill(server.pid, signal.SIGCONT)
    wait_for(lambda: upstream(pair)["healthy"], "it is healthy again", interval=0.2)

    os.kill(server.pid, signal.SIGTERM)
    server.await_output("smart shutdown")
    with pytest.raises(psycopg.OperationalError):
        psycopg.connect(**login)
    wait_for(lambda: has_problem("shutting down"), "the shutdown is noticed", interval=0.1)


def set_hba(cluster, server, line):
    Path(cluster.directory, "postgresql", "pg_hba.conf").write_text(line + "\n")
    os.kill(server.pid, signal.SIGHUP)


def refusal(port, user="shop", **options):
    """The error of a login, or an empty text."""
    try:
        psycopg.connect(host="127.0.0.1", port=port, user=user, dbname="postgres", **options).close()
    except psycopg.OperationalError as error:
        return str(error)
    return ""


def postgres_with_tls(pair, stack):
    """Returns the server, its port, and the port of its listener."""
    (port,) = free_ports(1)
    server = pair.cluster.run("postgres", servers.create_postgresql(pair.cluster, str(port), tls=True))
    stack.callback(server.stop, signal.SIGINT)
    server.await_output("ready to accept connections")
    register(pair, "postgres", port, OFTEN)
    return server, port, open_to_clients(pair)


def test_tls_hides_no_shutdown(pair, stack):
    server, _, listener = postgres_with_tls(pair, stack)
    stack.enter_context(psycopg.connect(host="127.0.0.1", port=listener, user="shop", dbname="postgres"))
    os.kill(server.pid, signal.SIGTERM)
    server.await_output("smart shutdown")
    assert refusal(listener, sslmode="require")
    wait_for(lambda: "shutting down" in upstream(pair)["problem"], "the shutdown is noticed", interval=0.2)


def test_a_pg_hba_conf_that_denies_everybody_is_a_warning_and_a_narrow_one_is_none(pair, stack):
    server, port, listener = postgres_with_tls(pair, stack)
    set_hba(pair.cluster, server, "local all all trust")
    wait_for(lambda: refusal(port), "the reload")

    def is_reported():
        assert refusal(listener, "stranger", sslmode="require")
        return ("instance_failing", "db") in findings(pair.provider)

    wait_for(is_reported, "the finding", interval=0.5)
    assert "host all all samehost scram-sha-256" in fix_of(pair.cluster, "instance_failing")[0]
    assert upstream(pair)["healthy"]

    set_hba(pair.cluster, server, "host all shop all trust")
    wait_for(lambda: not refusal(port), "the reload")
    stack.enter_context(psycopg.connect(host="127.0.0.1", port=listener, user="shop", dbname="postgres"))
    wait_for(lambda: not is_reported(), "an idle session ends the finding", interval=0.5)
    assert not findings(pair.provider)


def test_denied_logins_eject_an_instance_only_while_they_succeed_elsewhere(pair, stack):
    (port,) = free_ports(1)
    server = postgres(pair.cluster, stack, port)
    set_hba(pair.cluster, server, "host all shop all trust")
    wait_for(lambda: "pg_hba.conf" in refusal(port, "stranger"), "the reload")

    def deny(connection):
        # The requests for encryption have 8 bytes.
        while len(connection.recv(1000)) == 8:
            connection.sendall(b"N")
        fields = b"SFATAL\0C28000\0Mno pg_hba.conf entry\0\0"
        connection.sendall(b"E" + (len(fields) + 4).to_bytes(4, "big") + fields)

    register(pair, "postgres", port, "--instance=a")
    register(pair, "postgres", serve_tcp(stack, deny), "--instance=b")
    listener = open_to_clients(pair)
    for _ in range(40):
        assert "pg_hba.conf" in refusal(listener, "stranger")
    assert not {check for check, _ in findings(pair.provider)} & {"instance_ejected", "service_failing"}
    wait_for(lambda: not any(refusal(listener) for _ in range(20)), "logins avoid b")


@pytest.mark.parametrize(("scheme", "response"), [("postgres", b"R\0\0\0\x08\0\0\0\x03"), ("amqp", b"AMQP")])
def test_a_forwarder_without_a_server_fails_the_check(pair, stack, scheme, response):
    is_down = threading.Event()

    def forward(connection):
        if is_down.is_set():
            hang_up(connection)
        elif connection.recv(1000):
            connection.sendall(response)

    register(pair, scheme, serve_tcp(stack, forward), OFTEN)
    listener = open_to_clients(pair)
    is_down.set()
    with suppress(OSError), socket.create_connection(("127.0.0.1", listener), TIMEOUT) as client:
        client.recv(1)
    wait_for(lambda: "drops the connection" in upstream(pair)["problem"], "the problem", interval=0.2)


def test_a_replica_without_its_primary_is_a_last_resort(pair, stack):
    port, nobody = free_ports(2)
    redis_server(pair.cluster, stack, port, "--replica-serve-stale-data", "no")
    register(pair, "redis", port, OFTEN)
    listener = open_to_clients(pair)
    assert run("redis-cli", "-p", str(port), "replicaof", "127.0.0.1", str(nobody)) == "OK"
    failed = 'p2p_upstream_check_failures_total{service="db",reason="unhealthy"}'
    wait_for(lambda: pair.provider.metric(failed) >= 5, "five checks fail", interval=0.2)
    assert "MASTERDOWN" in upstream(pair)["problem"]
    assert run("redis-cli", "-p", str(listener), "replicaof", "no", "one") == "OK"
    wait_for(lambda: upstream(pair)["healthy"], "it is healthy again", interval=0.2)


@pytest.mark.heavy
def test_a_broker_whose_clients_expect_no_response_gets_no_check_that_it_logs(pair, stack):
    (port,) = free_ports(1)
    server = amqp(pair.cluster, stack, port)
    register(pair, "amqp", port, "--health-interval=100ms")
    listener = open_to_clients(pair)
    await_checks(pair, 20)
    before = server.output()
    for _ in range(10):
        with socket.create_connection(("127.0.0.1", listener)):
            await_checks(pair, 20)
    assert server.output() == before and upstream(pair)["healthy"]


def test_a_deploy_refuses_no_client_while_redis_loads(pair, stack):
    (port,) = free_ports(1)
    slow = "--key-load-delay", "3000", "--loading-process-events-interval-bytes", "1024"
    running = [redis_server(pair.cluster, stack, port, *slow)]
    with redis.Redis(port=port) as direct:
        direct.mset({f"key-{number}": os.urandom(200) for number in range(1000)})
        direct.save()
    register(pair, "redis", port)
    listener = open_to_clients(pair)
    pair.route({"methods": ["db/*"], "queue_timeout": "60s"})

    def restart_redis(request):
        running.pop().stop()
        running.append(redis_server(pair.cluster, stack, port, *slow))
        with redis.Redis(port=port, retry=Retry(NoBackoff(), 0)) as direct, pytest.raises(redis.BusyLoadingError):
            direct.get("key-1")
        request.respond(204)

    done = threading.Event()

    def load():
        while not done.wait(0.05):
            with redis.Redis(port=listener, socket_timeout=60, retry=Retry(NoBackoff(), 0)) as client:
                assert client.dbsize() == 1000

    clients = stack.enter_context(ThreadPoolExecutor()).submit(load)
    stack.callback(done.set)
    restart = "curl", "-fsS", f"http://127.0.0.1:{serve_http(stack, restart_redis)}/"
    deploy = [*pair.cluster.as_admin(pair.provider.address), "services", "deploy", "db", "--min-healthy=1s", "--"]
    output = subprocess.run([*deploy, *restart], capture_output=True, text=True, timeout=90)
    done.set()
    clients.result()
    assert output.returncode == 0 and "only health check" not in output.stderr, output.stderr


def test_a_health_url_decides_who_is_primary_and_a_hang_closes_no_connection(pair, stack):
    (port,) = free_ports(1)
    server = postgres(pair.cluster, stack, port)
    status = 200
    role = serve_http(stack, lambda request: request.respond(status))
    url = f"--health-url=http://127.0.0.1:{role}/primary"
    register(pair, "postgres", port, OFTEN, "--health-timeout=1s", url)
    listener = open_to_clients(pair)
    session = stack.enter_context(psycopg.connect(host="127.0.0.1", port=listener, user="shop", dbname="postgres"))
    missed = 'p2p_upstream_check_failures_total{service="db",reason="timeout"}'
    with frozen(server), socket.create_connection(("127.0.0.1", listener)):
        wait_for(lambda: pair.provider.metric(missed) >= 5, "five checks time out", interval=0.2)
    assert session.execute("select 1").fetchone() == (1,)

    status = 503
    wait_for(lambda: "HTTP 503" in upstream(pair)["problem"], "it is a standby", interval=0.2)
    with pytest.raises(psycopg.OperationalError):
        session.execute("select pg_sleep(10)")


@pytest.mark.parametrize(("status", "may_stand_by"), [(401, False), (403, False), (503, True)])
def test_a_health_url_that_wants_a_login_is_no_standbys(pair, stack, status, may_stand_by):
    server = serve_http(stack, lambda request: request.respond(status))
    output = register(pair, "http", server, "--protocol=http", "--health-url=/up")
    assert f"HTTP {status}" in output and ("--standby" in output) == may_stand_by


@pytest.mark.namespaces
def test_register_reports_that_a_server_refuses_the_hosts_address(programs, hosts):
    (db,) = hosts("db-1")
    db.start("redis", "redis-server --bind 127.0.0.1 --save ''", "dba", ready="Ready to accept")
    output = db.attempt("p2pctl services register cache --upstream tcp://127.0.0.1:6379").stderr
    assert "--upstream redis://127.0.0.1:6379" in output
    output = db.attempt("p2pctl services register cache --upstream redis://127.0.0.1").stderr
    assert "protected mode" in output and "set requirepass" in output
    output = db.attempt("p2pctl services register orders --upstream postgres://127.0.0.1").stderr
    assert "host all all samehost scram-sha-256" in output
    refused = db.attempt("p2pctl services register orders --upstream postgres://shop:green-tea@127.0.0.1/shop")
    assert refused.returncode == 2 and "no user" in refused.stderr and "green-tea" not in refused.stderr


@pytest.fixture
def programs():
    """As a fixture, it also runs before a test enters its namespaces, from which no registry can be reached."""
    servers.install_redis()
