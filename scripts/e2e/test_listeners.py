"""Stock clients, without TLS or a token, reach stock servers through the listeners of one node and a second node.

etcdctl         two etcd in two namespaces
psql, pgbench   PostgreSQL
redis-cli       Redis, with SUBSCRIBE
curl            an HTTP server
websockets      a WebSocket server
"""

import itertools
import os
import signal
import sys
import threading
from pathlib import Path

import grpc
import pytest
from websockets.sync.client import connect
from websockets.sync.server import ServerConnection, serve

from harness import servers
from harness.nodes import program
from harness.process import free_ports, run, wait_for

from .support.node_pair import start_pair

POLICY = f"""workloads:
  app: {{nodes: [entry], user: {os.geteuid()}}}
access:
  - {{methods: ["staging.*", "production.*"], allow: ["workload:app", admin], via: [old]}}
providers:
  - {{services: ["staging.*", "production.*"], nodes: [provider]}}
"""
NAMESPACES = ["staging", "production"]


def test_namespaces_keep_two_etcd_apart_also_beside_the_latest_release(new_cluster, released_binaries):
    servers.install_etcd()
    cluster = new_cluster("entry", "provider", "old")
    pair = start_pair(cluster)
    old = cluster.start("old", program(released_binaries, "p2p-node")).await_ready()
    cluster.apply(POLICY)
    ports = {namespace: pair.listen("--namespace", namespace) for namespace in NAMESPACES}
    for namespace in NAMESPACES:
        url, peer_url = (f"http://127.0.0.1:{port}" for port in free_ports(2))
        urls = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peer_url}"]
        cluster.run(namespace, ["etcd", f"--data-dir={cluster.directory}/{namespace}", *urls])
        direct = ["etcdctl", f"--endpoints={url}", "--command-timeout=30s", "--dial-timeout=30s"]
        run(*direct, "put", "name", namespace)
        pair.services("register", "etcdserverpb.*", "--namespace", namespace, "--upstream", url)
        pair.awaits(f"{namespace}.etcdserverpb.*", "serving")

    def etcdctl(namespace: str, *arguments: str) -> str:
        return run("etcdctl", f"--endpoints=127.0.0.1:{ports[namespace]}", *arguments)

    for namespace in NAMESPACES * 10:
        assert etcdctl(namespace, "get", "name", "--print-value-only") == namespace, "the etcd that responds"
    assert etcdctl("staging", "put", "tea", "green") == "OK", "put"
    assert [etcdctl(namespace, "get", "tea", "--print-value-only") for namespace in NAMESPACES] == ["green", ""], (
        "where it landed"
    )
    watch = cluster.run("watch", ["etcdctl", f"--endpoints=127.0.0.1:{ports['staging']}", "watch", "--rev=1", "tea"])
    watch.await_output("green")

    ca, key, certificate = (
        Path(path).read_bytes()
        for path in (cluster.certificate("ca"), cluster.key("admin"), cluster.certificate("admin"))
    )
    wait_for(
        lambda: "staging.etcdserverpb" in cluster.p2pctl("services", "list", at=old.address), "gossip", interval=0.2
    )
    tls = grpc.ssl_channel_credentials(ca, key, certificate)
    with grpc.secure_channel(old.address, tls, [("grpc.enable_http_proxy", 0)]) as channel:
        response = channel.unary_unary("/staging.etcdserverpb.KV/Range")(b"\x0a\x03tea", timeout=10)
    assert b"green" in response, "a call by the full name, through a node of the latest release"
    as_tcp = pair.offer("db.etcd", int(url.rpartition(":")[2]))
    assert run("etcdctl", f"--endpoints=127.0.0.1:{as_tcp}", "put", "tea", "black") == "OK"
    assert set(old.states().values()) == {"alive"}


@pytest.mark.smoke
def test_postgresql_executes_each_transaction_once(pair, stack):
    port = servers.start_postgresql(pair.cluster, stack)
    listener = pair.offer("db.orders", port)
    url = f"postgresql://shop@127.0.0.1:{listener}/postgres"

    def psql(query: str) -> str:
        return run("psql", "-XAtc", query, url)

    run("pgbench", "--initialize", "--quiet", url)
    assert psql("select count(*) from pgbench_accounts") == "100000", "rows that COPY has sent"
    # With --connect, each transaction has a connection of its own.
    for mode in "--protocol=prepared", "--connect":
        report = run("pgbench", "--no-vacuum", "--client=8", "--transactions=50", mode, url)
        assert "processed: 400/400" in report, f"pgbench {mode}"
    assert psql("select count(*) from pgbench_history") == "800", "each transaction, once"
    assert psql("copy pgbench_accounts to stdout").count("\n") == 99_999, "rows that COPY has received"


def test_redis_reaches_a_subscriber_and_sees_it_go(pair):
    port = servers.start_redis(pair.cluster)
    listener = pair.offer("db.cache", port)
    client = ["redis-cli", "-p", str(listener)]
    subscriber = pair.cluster.run("subscriber", [*client, "subscribe", "news"]).await_output("subscribe")
    for message in "first", "second":
        assert run(*client, "publish", "news", message) == "1", "subscribers"
        subscriber.await_output(message)
    subscriber.stop(signal.SIGKILL)
    wait_for(lambda: run(*client, "publish", "news", "late") == "0", "Redis sees that its subscriber is gone")


def test_a_download_over_tcp_arrives_whole(pair):
    folder, port = Path(pair.cluster.directory, "files"), free_ports(1)[0]
    folder.mkdir()
    text = "\n".join(map(str, range(1_000_000)))
    (folder / "numbers").write_text(text)
    server = pair.cluster.run(
        "files", [sys.executable, "-m", "http.server", "-b", "127.0.0.1", "-d", folder, str(port)]
    )
    server.await_port(port)
    listener = pair.offer("web.files", port)
    assert run("curl", "-fsS", f"http://127.0.0.1:{listener}/numbers") == text, "the download"


def test_a_websocket_over_tcp_echoes_and_closes_cleanly(pair):

    def echo(connection: ServerConnection) -> None:
        for message in itertools.chain(["welcome"], connection):
            connection.send(message)

    with serve(echo, "127.0.0.1", 0, logger=None) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        port = server.socket.getsockname()[1]
        listener = pair.offer("web.chat", port, "tcp", "--health=none")
        with connect(f"ws://127.0.0.1:{listener}") as client:
            assert client.recv(10) == "welcome", "the greeting"
            for message in "hello", os.urandom(900_000):
                client.send(message)
                assert client.recv(10) == message, "the echo"
        assert client.close_code == 1000, "a clean close"
