#!/usr/bin/env python3
"""Stock clients, without TLS or a token, reach stock servers through the listeners of one node and a second node.

  etcdctl         two etcd in two namespaces
  psql, pgbench   PostgreSQL
  redis-cli       Redis, with SUBSCRIBE
  curl            an HTTP server
  websockets      a WebSocket server

A node of the latest release is a member all the while. Listens on loopback only.
Needs micromamba, or PostgreSQL and Redis.
"""

import argparse
import itertools
import json
import os
import signal
import sys
import threading
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent / "lib"))
import released
import servers
from expectations import expect, has_printed
from node_pair import Pair
from nodes import Cluster, Node, binaries, free_ports, main_with, program, wait_for
from proxy_pairs import listens

POLICY = f"""workloads:
  app: {{nodes: [entry], user: {os.geteuid()}}}
access:
  - {{methods: ["staging.*", "production.*", "db.*", "web.*"], allow: ["workload:app", admin], via: [old]}}
"""
NAMESPACES = ["staging", "production"]
TCP_SERVICES = ["db.orders", "db.cache", "web.files", "web.chat"]
# PostgreSQL refuses to run as root.
AS_NOBODY = ["unshare", "--user", "--map-user=nobody"] if os.geteuid() == 0 else []


def offer(pair: Pair, name: str, port: int) -> None:
    pair.services("register", name, f"--upstream=tcp://127.0.0.1:{port}", "--health-interval=200ms")
    pair.awaits(name, "serving")


def check_etcd(pair: Pair, ports: dict[str, int], old: Node) -> None:
    servers.install_etcd()
    cluster = pair.cluster
    for namespace in NAMESPACES:
        url, peer_url = (f"http://127.0.0.1:{port}" for port in free_ports(2))
        urls = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peer_url}"]
        cluster.run(namespace, ["etcd", f"--data-dir={cluster.directory}/{namespace}", *urls])
        direct = ["etcdctl", f"--endpoints={url}", "--command-timeout=30s", "--dial-timeout=30s"]
        released.run(*direct, "put", "name", namespace)
        pair.services("register", "etcdserverpb.*", "--namespace", namespace, "--upstream", url)
        pair.awaits(f"{namespace}.etcdserverpb.*", "serving")

    def etcdctl(namespace: str, *arguments: str) -> str:
        return released.run("etcdctl", f"--endpoints=127.0.0.1:{ports[namespace]}", *arguments)

    for namespace in NAMESPACES * 10:
        expect(etcdctl(namespace, "get", "name", "--print-value-only"), namespace, "the etcd that responds")
    expect(etcdctl("staging", "put", "tea", "green"), "OK", "put")
    expect([etcdctl(it, "get", "tea", "--print-value-only") for it in NAMESPACES], ["green", ""], "where it landed")
    watch = cluster.run("watch", ["etcdctl", f"--endpoints=127.0.0.1:{ports['staging']}", "watch", "--rev=1", "tea"])
    wait_for(partial(has_printed, watch, "green"), "the watch sees the put")

    import grpc

    ca, key, certificate = (
        Path(it).read_bytes() for it in (cluster.certificate("ca"), cluster.key("admin"), cluster.certificate("admin"))
    )
    wait_for(lambda: "staging.etcdserverpb" in cluster.p2pctl("services", "list", at=old.address), "gossip", pause=0.2)
    tls = grpc.ssl_channel_credentials(ca, key, certificate)
    with grpc.secure_channel(old.address, tls, [("grpc.enable_http_proxy", 0)]) as channel:
        found = channel.unary_unary("/staging.etcdserverpb.KV/Range")(b"\x0a\x03tea", timeout=10)
    expect(b"green" in found, True, "a call by the full name, through a node of the latest release")


def check_postgresql(pair: Pair, listener: int) -> None:
    servers.install_postgresql()
    data, port = Path(pair.cluster.directory, "postgresql"), free_ports(1)[0]
    released.run(*AS_NOBODY, "initdb", "--no-sync", "--auth=trust", "--username=shop", "--locale=C", data)
    options = ["-D", data, "-p", str(port), "-h", "127.0.0.1", "-k", "", "-F"]
    server = pair.cluster.run("postgresql", [*AS_NOBODY, "postgres", *options])
    wait_for(partial(has_printed, server, "ready to accept connections"), "PostgreSQL is ready")
    offer(pair, "db.orders", port)
    url = f"postgresql://shop@127.0.0.1:{listener}/postgres"

    def psql(query: str) -> str:
        return released.run("psql", "-XAtc", query, url)

    released.run("pgbench", "--initialize", "--quiet", url)
    expect(psql("select count(*) from pgbench_accounts"), "100000", "rows that COPY has sent")
    # With --connect, each transaction has a connection of its own.
    for mode in "--protocol=prepared", "--connect":
        report = released.run("pgbench", "--no-vacuum", "--client=8", "--transactions=50", mode, url)
        expect("processed: 400/400" in report, True, f"pgbench {mode}")
    expect(psql("select count(*) from pgbench_history"), "800", "each transaction, once")
    expect(psql("copy pgbench_accounts to stdout").count("\n"), 99_999, "rows that COPY has received")
    server.stop(signal.SIGINT)


def check_redis(pair: Pair, listener: int) -> None:
    servers.install_redis()
    port = free_ports(1)[0]
    options = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", pair.cluster.directory]
    server = pair.cluster.run("redis", ["redis-server", *options])
    wait_for(partial(listens, server, port), "Redis listens")
    offer(pair, "db.cache", port)
    client = ["redis-cli", "-p", str(listener)]
    subscriber = pair.cluster.run("subscriber", [*client, "subscribe", "news"])
    wait_for(partial(has_printed, subscriber, "subscribe"), "the subscription")
    for message in "first", "second":
        expect(released.run(*client, "publish", "news", message), "1", "subscribers")
        wait_for(partial(has_printed, subscriber, message), f"the {message} message")
    subscriber.stop(signal.SIGKILL)
    wait_for(lambda: released.run(*client, "publish", "news", "late") == "0", "Redis sees that its subscriber is gone")


def check_curl(pair: Pair, listener: int) -> None:
    folder, port = Path(pair.cluster.directory, "files"), free_ports(1)[0]
    folder.mkdir()
    text = "\n".join(map(str, range(1_000_000)))
    (folder / "numbers").write_text(text)
    server = pair.cluster.run(
        "files", [sys.executable, "-m", "http.server", "-b", "127.0.0.1", "-d", folder, str(port)]
    )
    wait_for(partial(listens, server, port), "the HTTP server listens")
    offer(pair, "web.files", port)
    expect(released.run("curl", "-fsS", f"http://127.0.0.1:{listener}/numbers") == text, True, "the download")


def check_websocket(pair: Pair, listener: int) -> None:
    from websockets.sync.client import connect
    from websockets.sync.server import ServerConnection, serve

    def echo(connection: ServerConnection) -> None:
        for message in itertools.chain(["welcome"], connection):
            connection.send(message)

    with serve(echo, "127.0.0.1", 0, logger=None) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        port = server.socket.getsockname()[1]
        pair.services("register", "web.chat", f"--upstream=tcp://127.0.0.1:{port}", "--health=none")
        pair.awaits("web.chat", "serving")
        with connect(f"ws://127.0.0.1:{listener}") as client:
            expect(client.recv(10), "welcome", "the greeting")
            for message in "hello", os.urandom(900_000):
                client.send(message)
                expect(client.recv(10) == message, True, "the echo")
        expect(client.close_code, 1000, "a clean close")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, metavar="DIR", help="default: build them in the release profile")
    parser.add_argument("--released", type=Path, metavar="DIR", help="the latest release's; default: build them")
    arguments = parser.parse_args()
    released.enter_grpc_environment()
    old_node = program(released.binaries(arguments.released), "p2p-node")
    os.environ.update(ETCDCTL_API="3", GRPC_ENABLE_FORK_SUPPORT="0", no_proxy="127.0.0.1")
    # The checks make more administrative requests than an operator would.
    settings = {"rate_limit_default_requests": 0}
    with Cluster(arguments.binaries or binaries(True), ["entry", "provider", "old"], settings) as cluster:
        os.environ.update(XDG_CONFIG_HOME=cluster.directory)
        pair = Pair(cluster)
        old = cluster.start("old", old_node)
        wait_for(old.ready, "the old node is ready")
        policy = Path(cluster.directory, "policy.yaml")
        policy.write_text(POLICY)
        cluster.p2pctl("policy", "apply", str(policy))

        names = NAMESPACES + TCP_SERVICES
        ports = dict(zip(names, free_ports(len(names)), strict=True))
        listeners = [
            {"listen": f"127.0.0.1:{port}", "namespace" if name in NAMESPACES else "service": name}
            for name, port in ports.items()
        ]
        config = Path(cluster.directory, "entry.yaml")
        config.write_text(json.dumps(json.loads(config.read_text()) | {"listeners": listeners}))
        pair.entry.child.send_signal(signal.SIGHUP)
        wait_for(partial(has_printed, pair.entry, "a listener is open", len(listeners)), "the listeners")

        check_etcd(pair, ports, old)
        print("etcd in two namespaces: passed", flush=True)
        for name, check in zip(TCP_SERVICES, (check_postgresql, check_redis, check_curl, check_websocket), strict=True):
            check(pair, ports[name])
            print(f"{check.__name__.removeprefix('check_')}: passed", flush=True)
        expect(set(old.states().values()), {"alive"}, "the members, as the old node sees them")


if __name__ == "__main__":
    main_with(main)
