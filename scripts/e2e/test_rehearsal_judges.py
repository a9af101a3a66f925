"""Each judge of the rehearsal passes a sound history, and fails a faulty one."""

import time
from pathlib import Path
from unittest.mock import MagicMock

import pytest

import leaks
import payments
from alarms import Alarm, Alarms, Fault, speed_up
from company import SECRET, Company
from harness.process import Trouble
from ledger import HANG, Ledger, Request, Window
from levels import CLUSTER, CLUSTER_TOLERANCES, CONNECTIONS, STARTED, TOLERANCES, Levels, disk_usage


@pytest.fixture(autouse=True)
def host_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("web-1").mkdir()


@pytest.mark.parametrize(
    ("user", "kind", "error", "at", "is_sound"),
    [
        ("shop", "sql", "", 5, True),
        ("shop", "sql", "reset", 15, True),
        ("shop", "sql", "reset", 25, False),
        ("shop", "post", "502", 15, False),
        ("intern", "sql", "denied", 5, True),
        ("intern", "sql", "", 5, False),
    ],
)
def test_a_failure_needs_a_reason_and_a_denied_caller_must_fail(user, kind, error, at, is_sound):
    ledger = Ledger()
    ledger.may_fail.append(Window("no database", lambda request: request.kind == "sql", 10, 20))
    ledger.must_fail.append(Window("no rule", lambda request: request.user == "intern", 0))
    ledger.requests.append(Request("web-1", user, kind, "brief", "", error, at, at, at, at + 1))
    assert any(ledger.violations()) != is_sound


@pytest.mark.parametrize(
    ("crashed", "kind", "start", "is_excused"),
    [
        ("app-1", "post", 99, True),
        ("app-1", "post", 105, False),
        ("app-1", "sql", 105, True),
        ("app-2", "sql", 105, False),
        ("c-1", "post", 99, True),
        ("c-1", "post", 105, False),
    ],
)
def test_a_crash_excuses_only_requests_in_flight_or_without_another_path(crashed, kind, start, is_excused, monkeypatch):
    hosts = {}

    def host(name, _number, behind_nat):
        hosts[name] = MagicMock(behind_nat=behind_nat)
        hosts[name].name = name
        return hosts[name]

    monkeypatch.setattr("company.Host", host)
    company = Company(Ledger())
    company.providers = {provider: [company.primary, company.standby] for provider in company.providers}
    request = Request("web-1", "shop", kind, "brief", "", "reset", start, start, start, start + 2)
    at_the_crash = company.as_it_is()
    company.primary, company.standby = company.standby, company.primary
    company.providers["shop-api"].pop()
    assert at_the_crash.is_lost_in_crash(request, hosts[crashed], 100) == is_excused


def test_a_silent_client_hangs():
    ledger = Ledger()
    Path("web-1/shop.log").touch()
    ledger.follow("web-1", "shop", ["sql:steady"])
    assert not any(ledger.violations())
    ledger.origin -= HANG + 1
    assert list(ledger.violations()) == ["sql:steady of shop@web-1 hangs"]


@pytest.mark.parametrize(
    ("subject", "is_alert", "start", "end", "is_sound"),
    [
        ("db.orders", True, 110, 210, True),
        ("db.orders", True, 110, 300, False),
        ("db.orders", True, 10, 11, False),
        ("db.orders", False, 10, 11, True),
        ("db.orders", False, 10, 50, False),
        ("db.cache", False, 110, 190, False),
    ],
)
def test_an_alarm_needs_a_fault_of_its_subject(subject, is_alert, start, end, is_sound):
    alarms = Alarms(Ledger(), [], None)
    alarms.sampled_at = time.monotonic()
    alarms.faults.append(Fault(("db.orders",), 100, 200))
    alarms.history.append(Alarm("failing", subject, is_alert, "", start, end))
    assert any(alarms.violations()) != is_sound


@pytest.mark.parametrize(
    ("alert", "end", "is_sound"),
    [
        ("P2pMethodFails", 255, True),
        ("P2pServiceFlaps", 255, True),
        ("P2pMethodFails", 270, False),
        ("P2pServiceFails", 255, False),
    ],
)
def test_an_alert_may_outlast_its_fault_by_the_range_of_its_rule(alert, end, is_sound):
    alarms = Alarms(Ledger(), [], None)
    alarms.sampled_at = time.monotonic()
    alarms.faults.append(Fault(("db.orders",), 100, 200))
    alarms.history.append(Alarm(alert, "db.orders", True, "", 210, end))
    assert any(alarms.violations()) != is_sound


@pytest.mark.parametrize(("starts", "is_sound"), [([10, 50], False), ([10, 110, 150], True)])
def test_a_false_finding_must_not_recur(starts, is_sound):
    alarms = Alarms(Ledger(), [], None)
    alarms.sampled_at = time.monotonic()
    alarms.faults.append(Fault(("db.orders",), 100, 200))
    alarms.history += [Alarm("failing", "db.orders", False, "", start, start + 1) for start in starts]
    assert any(alarms.violations()) != is_sound


def test_another_alert_does_not_stand_in_for_the_right_one():
    alarms = Alarms(Ledger(), [], None)
    alarms.faults.append(Fault(("db.orders",), -100))
    alarms.history.append(Alarm("P2pServiceSlow", "db.orders", True, "", 1, 2))
    with pytest.raises(Trouble, match="P2pNoProvider names"):
        alarms.await_alert("db.orders", "P2pNoProvider")


def test_the_times_of_alerts_are_shortened_alike():
    assert speed_up("expr: rate(a:rate5m[1h])\nfor: 2m") == "expr: rate(a:rate5m[600s])\nfor: 20s"


def test_alarms_that_cannot_be_read_do_not_count_as_silent():
    assert any(Alarms(Ledger(), [], None).violations())


@pytest.mark.parametrize("name", [*TOLERANCES, *CLUSTER_TOLERANCES])
@pytest.mark.parametrize("life", [48, 24, 12])
def test_steady_growth_is_a_leak_despite_restarts(name, life, monkeypatch):
    monkeypatch.setattr("levels.CALL_THREADS", 2)
    monkeypatch.setattr("levels.threading", MagicMock())
    levels = Levels(MagicMock(nodes={}))
    for group in *levels.groups, CLUSTER:
        levels.samples.update({(group, name): [0] * 48 for name in (*TOLERANCES, *CONNECTIONS, *CLUSTER_TOLERANCES)})
        levels.samples[group, STARTED] = [sample // life for sample in range(48)]
    assert not any(levels.violations())
    step = (TOLERANCES | CLUSTER_TOLERANCES)[name] / 12
    levels.samples["the coordinators" if name in TOLERANCES else CLUSTER, name] = [
        sample % life * step for sample in range(48)
    ]
    assert next(levels.violations()).startswith(name)


@pytest.mark.parametrize("lives", [4, 8])
@pytest.mark.parametrize(("leak_mib", "is_leak"), [(0, False), (0.33, True)])
def test_warm_up_after_each_restart_is_no_leak_and_hides_none(lives, leak_mib, is_leak, monkeypatch):
    # The first samples of a real node with eight call threads, in MiB. A node that keeps running stays at 84.
    warm_up = [73.4, 75.0, 75.5, 77.9, 79.1, 79.4, 79.3, 79.7, 80.2, 80.3, 81.4, 81.2, 81.8, 81.7, 82.1, 82.9]
    name = "process_resident_memory_bytes"
    monkeypatch.setattr("levels.threading", MagicMock())
    levels = Levels(MagicMock(nodes={}))
    for life in range(lives):
        for age, mib in enumerate(warm_up):
            levels.samples["web-1", name].append((mib + age * leak_mib) * (1 << 20))
            levels.samples["web-1", STARTED].append(life)
    assert (levels.growth("web-1", name) > TOLERANCES[name]) == is_leak


def test_the_journal_is_measured_apart_from_other_files():
    sizes = {"state/jwt_blacklist.json": 100, "state/jwt_blacklist.json.journal": 20, "etc/certs/ca_cert.pem": 3}
    for name, size in sizes.items():
        file = Path("web-1", name)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(bytes(size))
    assert disk_usage(Path("web-1")) == {"disk_files": 3, "disk_bytes": 103, "journal_bytes": 20}


@pytest.mark.parametrize(
    ("series", "is_leak"),
    [
        ('duration{method="NUMBER"}', False),
        ('duration{method="LIFE-NUMBER"}', True),
        ('duration{method="new-NUMBER"}', True),
        ('duration{method="0",connection="NUMBER"}', True),
        ("duration_NUMBER", True),
    ],
)
def test_only_series_of_initial_labels_may_return_after_each_restart(series, is_leak, monkeypatch):
    monkeypatch.setattr("levels.threading", MagicMock())
    levels = Levels(MagicMock(nodes={}))
    host = MagicMock()
    initial = ["p2p_certificate_expiry_timestamp_seconds", *(f'requests{{method="{number}"}}' for number in range(72))]
    for life in range(5):
        for age in range(24):
            added = [series.replace("LIFE", str(life)).replace("NUMBER", str(number)) for number in range(3 * age)]
            host.metrics.return_value = dict.fromkeys(initial + added, 0) | {STARTED: life}
            levels.samples["web-1", "series"].append(levels.sample(host)["series"])
            levels.samples["web-1", STARTED].append(life)
    assert (levels.growth("web-1", "series") > TOLERANCES["series"]) == is_leak


@pytest.mark.parametrize("count", [0, 1, 2])
def test_a_payment_is_taken_exactly_once(count):
    Path("web-1/api.log").write_text(f"payment {'a' * 32}\n" * count)
    assert bool(payments.violations()) == (count != 1)


@pytest.mark.parametrize("key", ["***", SECRET])
def test_a_secret_in_a_log_is_found(key):
    Path("web-1/node.log").write_text(f"GET /primary?key={key}\n")
    assert any(leaks.violations(MagicMock(nodes={}))) == (key == SECRET)
