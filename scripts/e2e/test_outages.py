"""Whenever callers get no service, `doctor` on a coordinator and an alert name the cause, and the dashboard shows it.

Each test is one fault of the host `app`, whose gRPC, HTTP and TCP services the host `web` calls.
"""

import json
import signal
import sys
import time
from contextlib import suppress
from functools import partial

import pytest

import monitoring
from alarms import Alarms
from harness import namespaces
from harness.process import ROOT, Trouble, run, wait_for
from ledger import Ledger

from .support import panels

pytestmark = [pytest.mark.namespaces, pytest.mark.heavy]

PROGRAM = f"{sys.executable} {ROOT}/scripts/samples/three_protocols.py"
SERVICES = {"demo.Grpc": "grpc", "demo-http": "http", "demo-tcp": "tcp"}
NO_PROVIDER = "no_provider", "P2pNoProvider"
FAILS = "service_failing", "P2pServiceFails"
HANGS = "service_hung", "P2pServiceHangs"
HOST_IS_LOST = dict.fromkeys(SERVICES, NO_PROVIDER) | {"app": ("node_down", "P2pNodeDown")}
LINK_IS_LOST = dict.fromkeys(SERVICES, FAILS) | {"app": ("unreachable_leg", None)}
REJECT = "meta l4proto tcp reject with tcp reset"


def send(host, number, *names):
    for name in names:
        host.processes[name].child.send_signal(number)


def firewall(host, rule):
    namespaces.drop(host.name, "fault")
    namespaces.on(host.name, f"nft add rule ip fault input iifname eth0 {rule}")


def power_off(host):
    run("ip", "link", "set", f"to-{host.name}", "down")
    send(host, signal.SIGKILL, "node", "server")


def freeze(host):
    firewall(host, "drop")
    send(host, signal.SIGSTOP, "node", "server")


# The fault, and the finding and alert for each subject. troubleshooting.md lists the services that have none.
OUTAGES = {
    "server-gone": (lambda app, _: app.stop("server", signal.SIGKILL), dict.fromkeys(SERVICES, NO_PROVIDER)),
    "server-frozen": (
        lambda app, _: send(app, signal.SIGSTOP, "server"),
        {"demo.Grpc": HANGS, "demo-http": HANGS},
    ),
    "server-refusing": (lambda app, _: send(app, signal.SIGUSR1, "server"), {"demo.Grpc": FAILS, "demo-http": FAILS}),
    "node-gone": (lambda app, _: app.stop("node", signal.SIGKILL), HOST_IS_LOST),
    "node-stopped": (lambda app, _: app.stop("node"), dict.fromkeys(SERVICES, NO_PROVIDER)),
    "node-frozen": (lambda app, _: send(app, signal.SIGSTOP, "node"), HOST_IS_LOST),
    "node-refusing": (
        lambda app, _: [app.run(f"p2pctl services disable {name} --yes") for name in SERVICES],
        dict.fromkeys(SERVICES, FAILS),
    ),
    "entry-gone": (lambda _, web: web.stop("node", signal.SIGKILL), {"web": ("node_down", "P2pNodeDown")}),
    "entry-frozen": (lambda _, web: send(web, signal.SIGSTOP, "node"), {"web": ("node_down", "P2pNodeDown")}),
    "host-gone": (lambda app, _: power_off(app), HOST_IS_LOST),
    "host-frozen": (lambda app, _: freeze(app), HOST_IS_LOST),
    "host-refusing": (lambda app, _: firewall(app, REJECT), HOST_IS_LOST),
    "link-gone": (lambda app, web: web.run(f"ip route add unreachable {app.address}"), LINK_IS_LOST),
    "link-frozen": (lambda app, web: firewall(app, f"ip saddr {web.address} drop"), LINK_IS_LOST),
    "link-refusing": (lambda app, web: firewall(app, f"ip saddr {web.address} {REJECT}"), LINK_IS_LOST),
}
DISK_FAULTS = {
    "gone": "mount -t tmpfs -o mode=000 none /var/lib/p2p-node",
    "refusing": "mount --bind -o ro /var/lib/p2p-node /var/lib/p2p-node",
}


def served(web):
    return set(web.run(f"{PROGRAM} call", "shop").split())


def set_up(hosts):
    # Without a relay, a broken link is an outage.
    coordinator, app, web = hosts("c", "app", "web", relay_enabled=False)
    monitoring.start_without_secrets(coordinator)
    app.start("server", f"{PROGRAM} serve", "shop", ready="ready")
    for port, (name, protocol) in enumerate(SERVICES.items(), 7000):
        upstream = f"{protocol.replace('grpc', 'http')}://127.0.0.1:{port}"
        app.run(f"p2pctl services register {name} --upstream {upstream} --protocol {protocol}")
        wait_for(
            lambda name=name: all(name in host.get("/cluster/nodes") for host in (coordinator, web)), "it is known"
        )
        coordinator.run(f"p2pctl policy allow {name} --workload shop --user shop --nodes web")
        web.run(f"p2pctl listeners add {name} --listen {port}")
    wait_for(lambda: served(web) == set(SERVICES.values()), "all are served")
    web.start("clients", f"{PROGRAM} keep-calling", "shop")
    query = "curl -fsS http://127.0.0.1:9090/api/v1/query?query=p2p_findings"
    wait_for(lambda: "no_provider" in coordinator.run(query), "Prometheus scrapes", interval=1)
    wait_for(lambda: panels.values(coordinator, "Calls").keys() == SERVICES.keys(), "calls are counted", interval=1)
    assert reports(coordinator) == set()
    return coordinator, app, web


def reports(coordinator):
    findings = json.loads(coordinator.attempt("p2pctl doctor -o json").stdout)["items"]
    alerts = {(alarm.subject, alarm.kind) for alarm in Alarms(Ledger(), [], coordinator).alerts()}
    return {
        (finding["subject"], finding["check"])
        for finding in findings
        if finding["check"] not in ("open_files", "ca_backup")
    } | alerts


def await_reports(coordinator, wanted):
    try:
        wait_for(lambda: wanted <= reports(coordinator), "the cause is named", 90, interval=3)
    except Trouble:
        pytest.fail(f"wanted {sorted(wanted)}, got {sorted(reports(coordinator))}")


def eventually(check):
    """Repeats assertions until Prometheus has had the time to scrape a whole window."""
    deadline = time.monotonic() + 3 * panels.RATE_SECONDS
    while time.monotonic() < deadline:
        with suppress(AssertionError):
            return check()
        time.sleep(2)
    check()


def counted_by_clients(web, outage):
    calls = [json.loads(line) for line in (web.folder / "clients.log").read_text().splitlines() if line[:1] == "{"]
    calls = [call for call in calls if call["end"] > time.time() - panels.RATE_SECONDS]
    # The kernel accepts for a frozen server. A node cannot tell that from a server that has nothing to say.
    return [
        call | {"served": True} if (outage, call["protocol"]) == ("server-frozen", "tcp") else call for call in calls
    ]


def check_top_panels(coordinator, web, outage=""):
    values = partial(panels.values, coordinator)
    for service, protocol in (SERVICES | {".*": None}).items():
        calls = [call for call in counted_by_clients(web, outage) if protocol in (None, call["protocol"])]
        success = pytest.approx(sum(call["served"] for call in calls) / len(calls), abs=0.05)
        # Without their own node, no call of the clients enters the cluster.
        entered = 0 if outage.startswith("entry") else len(calls)
        rate = pytest.approx(entered / panels.RATE_SECONDS, rel=0.15, abs=0.1)
        assert values("Success rate", service=service) == {"": success}, service
        assert values("Requests", service=service) == {"": rate}, service
        assert sum(values("Responses by code", service=service).values()) == rate, service
        if protocol:
            assert values("Services", "success rate").get(service) == success
            assert values("Services", "requests").get(service) == rate
        latency = values("Latency, p99", service=service).get("")
        durations = sorted(call["end"] - call["start"] for call in calls if call["protocol"] != "tcp" and entered)
        if durations:
            # Bounds of buckets differ by a factor of three, and clients also time their own work.
            assert latency and durations[len(durations) // 2] / 3.4 - 0.05 < latency < durations[-1] * 3.4, service
        else:
            assert latency is None, service


def check_tables(coordinator, outage):
    names = OUTAGES[outage][1]
    wanted = {f"{kind} {subject}" for subject, (kind, alert) in names.items() if alert}
    assert wanted <= panels.values(coordinator, "Findings").keys()
    assert panels.values(coordinator, "Firing alerts")[""] >= len(wanted)
    healthy = dict.fromkeys(SERVICES, int(NO_PROVIDER not in names.values() and outage != "node-refusing"))
    # Only the check of gRPC needs a response.
    healthy |= {"demo.Grpc": 0} if outage == "server-frozen" else {}
    assert panels.values(coordinator, "Services", "healthy instances") == healthy
    drained = dict.fromkeys(SERVICES, 1) if outage == "node-refusing" else {}
    assert panels.values(coordinator, "Services", "drained") == drained


def test_the_dashboards_display_only_real_events(prometheus, hosts):
    coordinator, _, web = set_up(hosts)
    eventually(lambda: check_top_panels(coordinator, web))
    values = {title: panels.values(coordinator, title, legend) for title, legend in panels.queries()}
    assert values["Calls"].keys() == SERVICES.keys()
    assert values["TCP traffic"].keys() == {"response demo-tcp"}
    assert [values["Findings"], values["Retries"], values["Firing alerts"]] == [{}, {}, {"": 0}]

    coordinator.stop("node", signal.SIGKILL)
    wait_for(lambda: panels.values(coordinator, "Firing alerts") == {"": 1}, "the alert counts", 90, interval=2)
    assert panels.values(coordinator, "Healthy instances") == dict.fromkeys(SERVICES, 0)
    assert panels.values(coordinator, "Calls") == dict.fromkeys(SERVICES, 0)
    assert panels.values(coordinator, "Resident memory") == {"c": 0, "app": 0, "web": 0}


def test_a_firewall_at_the_node_of_prometheus_pages_once(prometheus, hosts):
    coordinator, _, web = set_up(hosts)
    firewall(coordinator, "drop")
    await_reports(coordinator, {("c", "cut_off"), ("c", "P2pNodeCutOff")})
    assert served(web) == set(SERVICES.values())
    alerts = json.loads(coordinator.run("curl -fsS http://127.0.0.1:9090/api/v1/alerts"))["data"]["alerts"]
    assert [alert["labels"]["alertname"] for alert in alerts if alert["labels"]["severity"] == "critical"] == [
        "P2pNodeCutOff"
    ]
    for title in "Success rate", "Healthy instances":
        wait_for(lambda title=title: not panels.values(coordinator, title), f"{title} is unknown", interval=2)


@pytest.mark.parametrize("outage", OUTAGES)
def test_an_outage_is_named(prometheus, hosts, outage):
    coordinator, app, web = set_up(hosts)
    cause, names = OUTAGES[outage]
    cause(app, web)
    await_reports(coordinator, {(subject, name) for subject in names for name in names[subject] if name})
    eventually(lambda: check_top_panels(coordinator, web, outage))
    eventually(lambda: check_tables(coordinator, outage))
    assert served(web) == set()


@pytest.mark.parametrize("fault", DISK_FAULTS)
def test_a_broken_disk_alerts_but_is_no_outage(prometheus, hosts, fault):
    coordinator, app, web = set_up(hosts)
    app.run(DISK_FAULTS[fault])
    assert app.attempt("p2pctl services register more --upstream tcp://127.0.0.1:7002").returncode != 0
    await_reports(coordinator, {("app", "P2pStateNotKept")})
    assert served(web) == set(SERVICES.values())
