"""A frozen sole database is down in the statistics, and pages through a real Prometheus with the shipped rules."""

import json
import signal
import socket
from contextlib import suppress
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from harness import servers
from harness.process import ROOT, TIMEOUT, free_ports, wait_for

from .support.findings import await_findings, findings, stats


def start_prometheus(pair):
    """Returns a function that lists the critical alerts about services that are firing."""
    (port,) = free_ports(1)
    job = {
        "job_name": "nodes",
        "scheme": "https",
        "tls_config": {"ca_file": str(pair.cluster.certificate("ca"))},
        "static_configs": [{"targets": [pair.entry.address, pair.provider.address], "labels": {"cluster_id": "shop"}}],
    }
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": [f"{ROOT}/deploy/prometheus/{name}.yml" for name in ("rules", "alerts")],
        "scrape_configs": [job],
    }
    file = Path(pair.cluster.directory, "prometheus.yml")
    file.write_text(json.dumps(config))
    options = f"--config.file={file}", f"--storage.tsdb.path={file.parent}/series"
    command = ["prometheus", *options, f"--web.listen-address=127.0.0.1:{port}"]
    pair.cluster.run("prometheus", command).await_output("ready to receive")

    def pages():
        with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}/api/v1/alerts", timeout=TIMEOUT) as response:
            alerts = json.load(response)["data"]["alerts"]
        firing = [alert["labels"] for alert in alerts if alert["state"] == "firing"]
        critical = [labels for labels in firing if labels["severity"] == "critical" and "service" in labels]
        return [(labels["alertname"], labels["service"]) for labels in critical]

    return pages


def ping(connection):
    with suppress(TimeoutError):
        connection.sendall(b"PING\r\n")
        return bool(connection.recv(99))
    return False


@pytest.mark.smoke
def test_a_frozen_sole_database_fails_its_calls_and_pages(prometheus, pair, stack):
    servers.install_redis()
    (port,) = free_ports(1)
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--requirepass", "tea"]
    server = pair.cluster.run("redis", command).await_port(port)
    stack.callback(server.child.send_signal, signal.SIGCONT)
    pair.services("register", "db", f"--upstream=redis://127.0.0.1:{port}", "--health-interval=1s")
    pair.awaits("db", "serving")
    pair.allow("db")
    address = "127.0.0.1", pair.listen("db")
    plain = "127.0.0.1", pair.offer("plain", port)
    pages = start_prometheus(pair)

    def rows(service):
        return {row["by"]: row for row in stats(pair)["rows"] if row["service"] == service}

    pool = [stack.enter_context(socket.create_connection(address, TIMEOUT)) for _ in range(4)]
    assert all(map(ping, pool))
    server.child.send_signal(signal.SIGSTOP)
    # One connection of the pool stays idle, and the others wait for ever.
    for connection in pool[1:]:
        connection.sendall(b"PING\r\n")
    for target in [address, plain] * 3:
        with socket.create_connection(target, 1) as connection:
            assert not ping(connection)

    wait_for(lambda: rows("db")["service"]["problem"] == "down", "the service is down", 2 * TIMEOUT, interval=0.5)
    wait_for(lambda: {row["failed"] for row in rows("db").values()} == {6}, "each row has the failures", interval=0.5)
    assert all(row["problem"] for row in rows("db").values())
    assert not any(row["failed"] or row["problem"] for row in rows("plain").values())

    assert wait_for(pages, "an alert pages", 90, interval=1) == [("P2pServiceHangs", "db")]
    assert findings(pair.entry) == {("service_hung", "db")}
    server.child.send_signal(signal.SIGCONT)
    await_findings(pair.entry)
