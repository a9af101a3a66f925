"""Each judge of the rehearsal passes a sound history, and fails a faulty one."""

import time
from pathlib import Path
from unittest.mock import MagicMock

import pytest

import leaks
import payments
from alarms import Alarm, Alarms, Fault
from company import SECRET
from ledger import HANG, Ledger, Request, Window
from levels import CLUSTER, CLUSTER_TOLERANCES, CONNECTIONS, TOLERANCES, Levels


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
    ledger.may_fail.append(Window("no database", lambda it: it.kind == "sql", 10, 20))
    ledger.must_fail.append(Window("no rule", lambda it: it.user == "intern", 0))
    ledger.requests.append(Request("web-1", user, kind, "brief", "", error, at, at, at, at + 1))
    assert any(ledger.violations()) != is_sound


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
    alarms.seen.append(Alarm("failing", subject, is_alert, "", start, end))
    assert any(alarms.violations()) != is_sound


def test_alarms_that_cannot_be_read_do_not_count_as_silent():
    assert any(Alarms(Ledger(), [], None).violations())


@pytest.mark.parametrize("name", [*TOLERANCES, *CLUSTER_TOLERANCES])
def test_steady_growth_is_a_leak(name, monkeypatch):
    monkeypatch.setattr("levels.threading", MagicMock())
    levels = Levels(MagicMock(nodes={}))
    for group in *levels.groups, CLUSTER:
        levels.samples.update({(group, it): [0] * 20 for it in (*TOLERANCES, *CONNECTIONS, *CLUSTER_TOLERANCES)})
    assert not any(levels.violations())
    step = (TOLERANCES | CLUSTER_TOLERANCES)[name] / 4
    levels.samples["the coordinators" if name in TOLERANCES else CLUSTER, name] = [it * step for it in range(20)]
    assert next(levels.violations()).startswith(name)


@pytest.mark.parametrize("count", [0, 1, 2])
def test_a_payment_is_taken_exactly_once(count):
    Path("web-1/api.log").write_text(f"payment {'a' * 32}\n" * count)
    assert bool(payments.violations()) == (count != 1)


@pytest.mark.parametrize("key", ["***", SECRET])
def test_a_secret_in_a_log_is_found(key):
    Path("web-1/node.log").write_text(f"GET /primary?key={key}\n")
    assert any(leaks.violations(MagicMock(nodes={}))) == (key == SECRET)
