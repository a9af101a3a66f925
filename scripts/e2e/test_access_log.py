"""The access log of one node says who was connected at a given time. The tests ask with the recipe of the manual."""

import json
import re
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest

from harness.process import ROOT, wait_for

from .support.tcp_mesh import TcpMesh, assert_carries


def now():
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def connected(node, at):
    manual = Path(ROOT, "docs/monitoring.md").read_text()
    [recipe] = re.findall(r"^zcat .*?(?=^```)", manual, re.MULTILINE | re.DOTALL)
    recipe = recipe.replace("/var/log/p2p/access.jsonl", f"{node}.jsonl")
    recipe = re.sub(r"--arg at \S+", f"--arg at {at}", recipe)
    output = subprocess.check_output(["bash", "-o", "pipefail", "-c", recipe], text=True)
    return [json.loads(line) for line in output.splitlines()]


def events(node, name):
    whole_lines = Path(f"{node}.jsonl").read_text().split("\n")[:-1]
    return [line for line in map(json.loads, whole_lines) if line.get("event") == name]


def await_event(node, name, count=1):
    wait_for(lambda: len(events(node, name)) == count, f"{count} of {name} in the log of {node}")
    return events(node, name)[-1]


def with_logs(new_cluster, stack, *nodes):
    site = TcpMesh(new_cluster, stack)
    for node in nodes:
        site.configure(node, access_log=str(Path(f"{node}.jsonl").resolve()))
        site.p2pctl(node, "config", "reload")
        await_event(node, "start")
    return site


@pytest.mark.smoke
def test_the_providers_log_names_a_caller_whose_node_is_killed(new_cluster, stack):
    site = with_logs(new_cluster, stack, "provider")
    before = now()
    site.connect()
    opened = await_event("provider", "open")
    during = now()
    site.nodes["entry"].child.kill()
    await_event("provider", "close")
    assert (opened["caller"], opened["entry_node"], opened["client_address"]) == ("workload:app", "entry", "127.0.0.1")
    assert opened["claimed"] == ["call_id", "caller", "client_address"]
    assert [connected("provider", at) for at in (before, during, now())] == [[], [opened], []]


@pytest.mark.parametrize("restarted", [["entry"], ["provider"], ["entry", "provider"]], ids="+".join)
def test_a_resumed_connection_opens_and_closes_once(new_cluster, stack, restarted):
    nodes = "entry", "provider"
    site = with_logs(new_cluster, stack, *nodes)
    client, server = site.connect()
    call_id = await_event("provider", "open")["call_id"]
    site.restart(*restarted)
    assert_carries(client, server)
    for node in restarted:
        assert await_event(node, "start", 2)["parked"] == [call_id]
    resumed = now()
    client.close()
    server.close()
    for node in nodes:
        closed = await_event(node, "close")
        assert (closed["call_id"], closed["request_bytes"], closed["response_bytes"]) == (call_id, 5, 4)
        assert len(events(node, "open")) == 1
        assert [line["call_id"] for line in connected(node, resumed)] == [call_id]
        assert connected(node, now()) == []


def test_the_recipe_reads_rotated_and_torn_logs_and_knows_what_a_start_ends(tmp_path):
    def line(hour, event, **fields):
        return json.dumps({"time": f"2027-01-09T{hour}:00:00.123Z", "event": event, "entry_node": "w1"} | fields) + "\n"

    def call_ids(hour):
        return [line["call_id"] for line in connected(tmp_path / "db", f"2027-01-09T{hour}:30:00Z")]

    (tmp_path / "db.jsonl.1").write_text(line(10, "open", call_id="lost") + line(10, "open", call_id="kept"))
    subprocess.check_call(["touch", "-d", "yesterday", tmp_path / "db.jsonl.1"])
    subprocess.check_call(["gzip", tmp_path / "db.jsonl.1"])
    torn = '{"time":"2027-\n'
    (tmp_path / "db.jsonl").write_text(torn + line(11, "start", parked=["kept"]) + line(12, "close", call_id="kept"))
    assert [call_ids(hour) for hour in (10, 11, 12)] == [["lost", "kept"], ["kept"], []]
