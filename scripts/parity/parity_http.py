"""Runs HTTP scenarios directly and through two nodes, many at once, with each kind of upstream."""

import socket
import socketserver
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from http.client import IncompleteRead
from pathlib import Path
from random import Random

from harness import http_nodes
from harness.nodes import Cluster
from harness.process import expect, free_ports
from parity_http_exchange import Exchange, Handler
from parity_http_scenarios import Framing, Plan, Theme, generate
from parity_link import spawn
from parity_tcp_scenarios import TIMEOUT

CLIENTS = 80


def serve(listener: socket.socket, tls: ssl.SSLContext | None = None) -> None:
    """socketserver's own loop shuts each connection down, so it could not reset one."""
    server = socketserver.BaseServer(listener.getsockname(), Handler)

    def handle(plain: socket.socket) -> None:
        with suppress(OSError, IncompleteRead), tls.wrap_socket(plain, server_side=True) if tls else plain as stream:
            Handler(stream, ("client", 0), server)
            is_reset = stream.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER)
            if isinstance(stream, ssl.SSLSocket) and not is_reset:
                stream.unwrap()

    while True:
        spawn(handle, listener.accept()[0])


def run(plans: list[Plan], port: int, host: str) -> list[dict[str, object]]:
    exchanges = [Exchange(plan, host) for plan in plans]
    latest: dict[int, Exchange] = {}
    with ExitStack() as stack:
        for exchange in exchanges:
            previous = latest.get(exchange.plan.client)
            if previous and previous.connection and previous.connection.fileno() >= 0:
                exchange.previous = previous
                exchange.run(previous.connection)
            else:
                exchange.run(stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT)))
            latest[exchange.plan.client] = exchange
    return [exchange.observed for exchange in exchanges]


def start(cluster: Cluster, listener: int) -> int:
    """Starts the servers and nodes, and returns the port for direct connections."""
    port, tls_port = free_ports(2)
    path = f"{cluster.directory}/server.sock"
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(cluster.certificate("provider"), cluster.key("provider"))
    spawn(serve, socket.create_server(("127.0.0.1", port)))
    spawn(serve, socket.create_server(("127.0.0.1", tls_port)), tls)
    spawn(serve, socket.create_server(path, family=socket.AF_UNIX))
    services: http_nodes.Entries = [
        {"name": "over-tcp", "upstream": f"http://127.0.0.1:{port}"},
        {"name": "over-tls", "upstream": f"https://localhost:{tls_port}", "tls_ca": cluster.certificate("ca")},
        {"name": "over-unix", "upstream": f"unix:{path}"},
    ]
    # The servers respond only to planned requests.
    services = [service | {"health": "tcp"} for service in services]
    http_nodes.start(cluster, [{"listen": f"127.0.0.1:{listener}"}], provider=services)
    return int(port)


def compare(binaries: Path, seeds: range) -> bool:
    """Returns whether both paths had the same outcome for all seeds."""
    failed = []
    listener = free_ports(1)[0]
    with ThreadPoolExecutor(CLIENTS) as pool, Cluster(binaries, ["entry", "provider"]) as cluster:
        server = start(cluster, listener)
        running = []
        for seed in seeds:
            plans = generate(seed)
            # A Unix socket cannot be reset.
            needs_reset = any(
                plan.theme is Theme.CUT_RESPONSE and plan.response.framing is Framing.NONE for plan in plans
            )
            service = Random(seed).choice(["over-tcp", "over-tls", *([] if needs_reset else ["over-unix"])])
            paths = [pool.submit(run, plans, port, f"{service}.localhost:{listener}") for port in (server, listener)]
            running.append((seed, plans, service, paths))
        for seed, plans, service, paths in running:
            direct, routed = (path.result() for path in paths)
            expect(all(observed["server finished"] for observed in direct), True, f"seed {seed} is served directly")
            verdict = "same" if direct == routed else "DIFFERENT"
            print(f"HTTP seed {seed}, {plans[1].theme} {service}: {verdict}", flush=True)
            if direct != routed:
                failed.append(seed)
                for exchange in zip(plans, direct, routed, strict=True):
                    print_differences(*exchange)
    print(f"these HTTP seeds differ: {failed}" if failed else f"no difference in {len(seeds)} HTTP seeds")
    return not failed


def print_differences(plan: Plan, direct: dict[str, object], routed: dict[str, object]) -> None:
    if direct != routed:
        print(f"  {plan}")
    for name in direct | routed:
        if direct.get(name) != routed.get(name):
            print(f"    {name}: direct {direct.get(name)!r:.200}, nodes {routed.get(name)!r:.200}")
