"""The node's own logins at databases: they do MySQL no harm, and they find a server that asks for no password."""

import signal
import socket
import ssl
import threading
from pathlib import Path
from queue import SimpleQueue

import pytest

from harness import servers
from harness.process import TIMEOUT, free_ports, wait_for

from .support.server import serve_tcp


def packet(sequence, payload):
    return len(payload).to_bytes(3, "little") + bytes([sequence]) + payload


def error(sequence, code):
    return packet(sequence, b"\xff" + code.to_bytes(2, "little") + b"no")


# It offers every capability, and so TLS.
GREETING = packet(0, b"\x0a11.8\0" + bytes(4) + b"saltsalt\0\xff\xff")


def read_packet(connection):
    """The payload, which is empty at the end of the connection. Reads no byte beyond it."""
    head = connection.recv(4)
    length = int.from_bytes(head[:3], "little")
    return connection.recv(length) if length else b""


def register(pair, port):
    """Returns the port of a listener for the server."""
    pair.services("register", "db", f"--upstream=mysql://127.0.0.1:{port}")
    pair.awaits("db", "serving")
    pair.allow("db")
    return pair.listen("db")


def check_port(port):
    """Leaves after the greeting, without a byte."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as connection:
        assert read_packet(connection)


@pytest.mark.smoke
def test_port_checks_leave_no_handshake_with_mariadb_unfinished(pair):
    (port,) = free_ports(1)
    server = servers.start_mariadb(pair.cluster, port)
    listener = register(pair, port)

    def await_logins(count):
        wait_for(lambda: server.output().count("Access denied for user 'p2p_check'") >= count, f"{count} logins")

    for count in range(2, 12):
        check_port(listener)
        await_logins(count)
    assert "without authentication" not in server.output()


def test_a_server_that_delays_logins_stays_healthy_and_gets_only_four(pair, stack):
    received: SimpleQueue[bytes] = SimpleQueue()
    done = threading.Event()

    def delay_login(connection):
        connection.sendall(GREETING)
        login = read_packet(connection)
        received.put(login)
        if login:
            done.wait()

    port = serve_tcp(stack, delay_login)
    stack.callback(done.set)
    listener = register(pair, port)
    for _ in range(10):
        check_port(listener)
    assert sum(b"p2p_check" in received.get(timeout=TIMEOUT) for _ in range(11)) == 4
    pair.services("enable", "db", "--wait=20s")


def test_the_login_uses_tls_once_the_server_demands_it(pair, stack):
    stem = Path(pair.cluster.directory, "mysql")
    servers.self_sign(stem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(f"{stem}.crt", f"{stem}.key")
    secure_logins = []

    def demand_tls(connection):
        connection.sendall(GREETING)
        if b"p2p_check" in read_packet(connection):
            connection.sendall(error(2, 3159))
            return
        with context.wrap_socket(connection.dup(), server_side=True) as secure:
            secure_logins.append(read_packet(secure))
            secure.sendall(error(3, 1045))

    listener = register(pair, serve_tcp(stack, demand_tls))

    def has_secure_login():
        check_port(listener)
        return any(b"p2p_check" in login for login in secure_logins)

    wait_for(has_secure_login, "a login over TLS", interval=0.1)


@pytest.mark.namespaces
def test_register_stops_and_a_reload_warns_if_redis_asks_for_no_password(programs, hosts):
    (db,) = hosts("db-1")
    db.start("redis", "redis-server --bind 127.0.0.1 --save '' --protected-mode no", "dba", ready="Ready to accept")
    command = "p2pctl services register cache --upstream redis://127.0.0.1"
    stopped = db.attempt(command)
    assert stopped.returncode == 2 and "without a password" in stopped.stderr and "requirepass" in stopped.stderr
    assert "cache" not in db.run("p2pctl services list")

    # One stop shows all that --yes would cover.
    db.run(f"{command} --source-address 127.0.0.1")
    stopped = db.attempt(command)
    assert "without a password" in stopped.stderr and "source_address" in stopped.stderr

    assert f"asks for no password from {db.address}" in db.attempt(f"{command} --yes").stderr
    db.run(command)

    db.configure(services=[{"name": "sessions", "upstream": "redis://127.0.0.1"}])
    reloaded = db.attempt("p2pctl config reload")
    assert reloaded.returncode == 0 and "asks for no password" in reloaded.stdout + reloaded.stderr

    db.run("redis-cli config set requirepass tea")
    db.run("p2pctl services register queue --upstream redis://127.0.0.1")


@pytest.mark.namespaces
def test_register_stops_if_postgresql_trusts_the_hosts_address(programs, hosts, stack):
    (db,) = hosts("db-1")
    db.run("install -d -o dba data")
    db.run("initdb --no-sync --username=postgres --locale=C data", "dba")
    (db.folder / "data/pg_hba.conf").write_text("host all all samehost trust\n")
    db.start("postgresql", "postgres -D data -F -h 127.0.0.1 -k ''", "dba", ready="ready to accept")
    stack.callback(db.stop, "postgresql", signal.SIGINT)
    stopped = db.attempt("p2pctl services register orders --upstream postgres://127.0.0.1")
    assert stopped.returncode == 2 and "scram-sha-256" in stopped.stderr


@pytest.fixture
def programs():
    """As a fixture, it also runs before a test enters its namespaces, from which no registry can be reached."""
    servers.install_redis()
    servers.install_postgresql()
