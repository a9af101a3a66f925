"""What check_systemd.py runs in its machine. The unit's node joins a coordinator that has a gRPC service and Redis.

The unit's own service connects to Redis for each call, as a web application does to its database. Each node
provides PostgreSQL to the other.
"""

import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc

from harness.process import Trouble, expect, main_with, wait_for

TIMEOUT = 60
CTL = f"p2pctl --timeout {TIMEOUT}s"
ADMIN = f"{CTL} --endpoint unix:/run/c-1.sock"
CONFIG = Path("/etc/p2p/node.yaml")
COORDINATOR = """node_id: c-1
coordinator_mode: true
port: 8002
advertise_addresses: [127.0.0.1]
listen_socket: /run/c-1.sock
ssl_cert_file: c-1_cert.pem
ssl_key_file: c-1_key.pem
listeners: [{listen: "127.0.0.1:8010"}, {listen: "127.0.0.1:15433", service: db.carts}]
services:
  - {name: shop.Echo, upstream: "http://127.0.0.1:50051", reflection: false, health: tcp}
  - {name: db.cache, upstream: "tcp://127.0.0.1:6379"}
  - {name: db.orders, upstream: "tcp://127.0.0.1:5432"}
"""
POLICY = """workloads: {shop: {nodes: [w-1, c-1], user: root}}
access: [{methods: ["*"], allow: ["workload:shop"]}]
listeners: [{listen: 15432, service: db.orders, nodes: [w-1]}]
providers: [{services: ["db.*"], nodes: [c-1, w-1]}]
"""
CART = '{name: shop.Cart, upstream: "http://127.0.0.1:50051", reflection: false, health: tcp}'
CARTS = '{name: db.carts, upstream: "tcp://127.0.0.1:5432"}'
GRPC_LISTENER = '{listen: "127.0.0.1:8000"}'
LISTENERS = f"{GRPC_LISTENER}, {{listen: 16379, service: db.cache}}"


def sh(line: str, succeeds: bool = True) -> str:
    done = subprocess.run(line, shell=True, cwd="/root", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    expect(done.returncode == 0, succeeds, f"{line}\n{done.stdout}\nsuccess")
    return done.stdout.strip()


def expect_in(text: str, part: str) -> None:
    if part not in text:
        raise Trouble(f"no {part!r} in:\n{text}")


def unit(name: str) -> str:
    return sh(f"systemctl show --value --property={name} p2p-node")


def open_channel(target: str = "127.0.0.1:8000") -> grpc.Channel:
    return grpc.insecure_channel(
        target, [("grpc.use_local_subchannel_pool", 1), ("grpc.default_authority", "localhost")]
    )


def call(channel: grpc.Channel) -> None:
    expect(channel.unary_unary("/shop.Echo/Say")(b"hello", timeout=TIMEOUT), b"hello", "the echo")


def call_once() -> None:
    with open_channel() as channel:
        call(channel)


def ping() -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", 16379), TIMEOUT)
    connection.sendall(b"PING\r\n")
    expect(connection.recv(7), b"+PONG\r\n", "Redis")
    return connection


def serve_checkout(request: bytes, _context: object) -> bytes:
    time.sleep(0.5)
    ping().close()
    return request


def check_out() -> None:
    with open_channel("127.0.0.1:8010") as channel:
        channel.unary_unary("/shop.Cart/CheckOut")(b"", timeout=TIMEOUT)


@contextmanager
def transaction(port: int) -> Iterator[None]:
    """Begins a transaction before the block, and commits it afterwards."""
    command = ["psql", "-qAt", "-v", "ON_ERROR_STOP=1", f"postgresql://postgres:secret@127.0.0.1:{port}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as psql:
        assert psql.stdin and psql.stdout
        psql.stdin.write("begin; create temporary table orders as select 42; select 'open';\n")
        expect(psql.stdout.readline(), "open\n", "the start of the transaction")
        yield
        expect(psql.communicate("commit; select * from orders;\n", TIMEOUT)[0], "42\n", "the committed row")


@contextmanager
def load() -> Iterator[None]:
    """Runs clients without retries beside an idle connection, and raises the first error of any."""
    done = threading.Event()

    def repeat(request: Callable[[], None]) -> list[float]:
        waits: list[float] = []
        while not waits or not done.wait(0.5):
            start = time.monotonic()
            request()
            waits.append(time.monotonic() - start)
        return waits

    with open_channel() as port, open_channel("unix:/run/p2p/node.sock") as local, ping(), ThreadPoolExecutor() as pool:
        requests = [lambda: call(port), lambda: call(local), call_once, lambda: ping().close(), check_out, check_out]
        clients = [pool.submit(repeat, request) for request in requests]
        try:
            yield
        finally:
            done.set()
        waits = [wait for client in clients for wait in client.result()]
    print(f"{len(waits)} requests, none failed; the slowest took {max(waits):.1f} s")


def install(package: str) -> None:
    """Installs a package over a running node, which must then run as that release."""
    before = unit("MainPID")
    sh(f"dpkg --install /mnt/{package}.deb")
    expect([unit("ActiveState"), unit("NRestarts")], ["active", "0"], "the unit's state and its failures")
    expect(unit("MainPID") != before, True, "a new process")
    expect_in(sh(f"/proc/{unit('MainPID')}/exe --version"), sh(f"dpkg-deb --field /mnt/{package}.deb Version"))


def call_both_services() -> None:
    call_once()
    ping().close()


def join_with_the_released_package() -> None:
    wait_for(lambda: subprocess.call(["pg_isready", "-q"]) == 0, "PostgreSQL", TIMEOUT, interval=1)
    sh("""echo "alter user postgres password 'secret'" | su - postgres -c psql""")
    sh("dpkg --install /mnt/old.deb")
    Path("/root/c-1.yaml").write_text(COORDINATOR)
    Path("/root/policy.yaml").write_text(POLICY)
    sh("XDG_CONFIG_HOME=/tmp p2pctl certs generate --out . --node c-1:coordinator")
    sh("systemd-run --unit=c-1 --same-dir --service-type=notify p2p-node --config c-1.yaml")
    sh(f"{ADMIN} policy apply policy.yaml")
    sh(f"{ADMIN} cluster join-token create --node w-1 | {CTL} join - --advertise 127.0.0.1")
    sh(f"{CTL} config set listeners '[{LISTENERS}]' --reload")
    call_both_services()


def upgrade() -> None:
    with transaction(15432):
        install("new")
    # Its process still is the released one.
    sh("systemctl restart c-1")
    sh(f"{CTL} config set services '[{CART}, {CARTS}]' --reload")
    wait_for(lambda: "shop.Cart" in sh(f"{ADMIN} services list"), "the service", TIMEOUT, interval=1)
    call_once()


def obey_the_policy_for_services() -> None:
    process = unit("MainPID")
    sh("printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin /usr/sbin/policy-rc.d")
    sh("dpkg --install /mnt/new.deb && rm /usr/sbin/policy-rc.d")
    expect(unit("MainPID"), process, "the process")


def restart_under_load() -> None:
    with load(), transaction(15432), transaction(15433):
        for _ in range(6):
            sh("systemctl restart p2p-node")
            call_once()


def reinstall_under_load() -> None:
    with load(), transaction(15432), transaction(15433):
        install("new")


def refuse_a_bad_configuration() -> None:
    good = CONFIG.read_text()
    process = unit("MainPID")
    with load():
        sh("systemctl reload p2p-node")
        CONFIG.write_text(f"{good}prot: 8001\n")
        sh("systemctl reload p2p-node", succeeds=False)
        expect_in(sh("dpkg --install /mnt/new.deb"), "prot: unknown key")
    # As Ubuntu does after each upgrade. The coordinator stands for another host.
    Path("/etc/needrestart/conf.d/c-1.conf").write_text("$nrconf{blacklist_rc} = [qr(^c-1)];\n")
    expect_in(sh("needrestart -l -r a -u NeedRestart::UI::stdio").partition("deferred")[2], "p2p-node.service")
    CONFIG.write_text(good)
    expect(unit("MainPID"), process, "the process")
    warnings = sh(f"journalctl --sync && journalctl -p warning _PID={process}")
    expect_in(warnings, "prot")
    expect("listening" in warnings, False, "information among the warnings")


def name_the_hardening() -> None:
    refusal = sh(f"""{CTL} config set listeners '[{{listen: "127.0.0.1:80"}}]' --reload""", succeeds=False)
    expect_in(refusal, "CAP_NET_BIND_SERVICE")
    expect_in(sh(f"{CTL} services register shop.Hidden --upstream unix:/tmp/echo.sock", succeeds=False), "PrivateTmp")


def release_a_removed_listener() -> None:
    for how in "reload", "restart":
        sh(f"{CTL} config set listeners '[{GRPC_LISTENER}]' && systemctl {how} p2p-node")
        expect_in(sh("timeout 20 redis-cli -p 16379 ping", succeeds=False), "refused")
        sh(f"{CTL} config set listeners '[{LISTENERS}]' --reload")
        ping().close()


def return_after_a_crash() -> None:
    sh("systemctl kill --signal=KILL p2p-node")
    wait_for(lambda: unit("NRestarts") == "1" and unit("ActiveState") == "active", "a restart", TIMEOUT, interval=1)
    call_once()


def refuse_clients_while_no_start_succeeds() -> None:
    sh("mv /etc/p2p/certs/w-1_key.pem /etc/p2p/key")
    sh("systemctl restart p2p-node", succeeds=False)
    expect_in(sh("timeout 20 redis-cli -p 16379 ping", succeeds=False), "refused")
    sh("mv /etc/p2p/key /etc/p2p/certs/w-1_key.pem && systemctl restart p2p-node")
    call_both_services()


def downgrade() -> None:
    with transaction(15432), transaction(15433):
        install("old")
    call_both_services()


def leave_and_begin_a_cluster() -> None:
    install("new")
    sh(f"{CTL} leave --purge --yes")
    expect_in(sh(f"{ADMIN} cluster nodes"), " left ")
    expect_in(sh("timeout 20 redis-cli -p 16379 ping", succeeds=False), "refused")
    sh(f"HOME=/root {CTL} init --advertise 127.0.0.1")
    sh("systemctl is-enabled p2p-node && systemctl reload p2p-node && dpkg --remove p2p-node")
    expect(unit("ActiveState"), "inactive", "the unit of a removed package")


def main() -> None:
    if "systemd.run=" not in Path("/proc/cmdline").read_text():
        raise Trouble("this changes its machine; run check_systemd.py")
    methods = {"Say": grpc.unary_unary_rpc_method_handler(lambda request, _: request)}
    server = grpc.server(ThreadPoolExecutor(), [grpc.method_handlers_generic_handler("shop.Echo", methods)])
    cart = {"CheckOut": grpc.unary_unary_rpc_method_handler(serve_checkout)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop.Cart", cart)])
    server.add_insecure_port("127.0.0.1:50051")
    server.add_insecure_port("unix:/tmp/echo.sock")
    server.start()
    try:
        for step in (
            join_with_the_released_package,
            upgrade,
            obey_the_policy_for_services,
            name_the_hardening,
            release_a_removed_listener,
            return_after_a_crash,
            refuse_clients_while_no_start_succeeds,
            restart_under_load,
            reinstall_under_load,
            refuse_a_bad_configuration,
            downgrade,
            leave_and_begin_a_cluster,
        ):
            print(f"==> [{time.monotonic():4.0f}s] {step.__name__.replace('_', ' ')}")
            step()
    finally:
        sh("journalctl -o short-precise >/mnt/journal.log")
        server.stop(0)
    print("all steps passed")


if __name__ == "__main__":
    main_with(main)
