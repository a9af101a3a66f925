"""The shipped alert rules, on generated outages of one service."""

import json
import random
import re
import subprocess
from itertools import accumulate
from pathlib import Path

import pytest
import yaml

from harness.process import ROOT

SCRAPE = 15
START = 60
END = 1800
PAGES = 'ALERTS{severity="critical",service="api",alertstate="firing"}'
FLAPS = 'ALERTS{alertname="P2pServiceFlaps"}'


def series(draw, is_down, is_called=True):
    """What a coordinator exports. A health check takes some seconds, and failed calls count for 10 to 20 s."""
    check, linger = draw.randint(1, 10), draw.randint(10, 20)
    scrapes = range(-draw.randrange(SCRAPE), END, SCRAPE)
    unhealthy = [is_down(now) and is_down(now - check) for now in scrapes]
    failing = [is_called and any(map(is_down, range(now - linger, now + 1))) for now in scrapes]
    values = {
        'p2p_findings{kind="no_provider",service="api"': unhealthy,
        'p2p_findings{kind="service_failing",service="api"': map(bool.__gt__, failing, unhealthy),
        'p2p_requests_failed_total{method="api/GET"': accumulate(failing),
    }
    return [
        {"series": name + ',cluster_id="shop"}', "values": " ".join(str(int(value)) for value in each)}
        for name, each in values.items()
    ]


def count(query, at, wanted):
    samples = [{"labels": "{}", "value": wanted}] if wanted else []
    return {"expr": f"count({query})", "eval_time": f"{at}s", "exp_samples": samples}


def check(folder, scenario):
    files = (Path(ROOT, f"deploy/prometheus/{name}.yml").read_text() for name in ("rules", "alerts"))
    rules = [rule for text in files for group in yaml.safe_load(text)["groups"] for rule in group["rules"]]
    # The other rules have no input here, and would take most of the time.
    rules = [rule for rule in rules if re.search("no_provider|failing|p2p_requests_failed_total", rule["expr"])]
    (folder / "rules.yml").write_text(json.dumps({"groups": [{"name": "all", "rules": rules}]}))
    tests = []
    for seed in range(25):
        inputs, counts = scenario(random.Random(seed))
        tests.append({"name": f"seed {seed}", "interval": "15s", "input_series": inputs, "promql_expr_test": counts})
    file = folder / "tests.yml"
    file.write_text(json.dumps({"rule_files": ["rules.yml"], "evaluation_interval": "15s", "tests": tests}))
    assert subprocess.call(["promtool", "test", "rules", file]) == 0


def crash_loop(draw, longest_outage=END):
    period = draw.randint(20, 120)
    down = draw.randint(period // 4, min(longest_outage, period - 10))
    return lambda now: START <= now < 1200 and (now - START) % period < down


@pytest.mark.smoke
def test_a_crash_loop_pages_within_five_minutes_until_it_ends(prometheus, tmp_path):
    def scenario(draw):
        paged = count(f"max(max_over_time({PAGES}[5m]))", START + 300, 1)
        return series(draw, crash_loop(draw)), [paged, count(PAGES, 1185, 1), count(PAGES, 1200 + 360, 0)]

    check(tmp_path, scenario)


def test_short_outages_without_calls_page_nobody(prometheus, tmp_path):
    never = count(f"max_over_time({PAGES}[1h])", END, 0)
    check(tmp_path, lambda draw: (series(draw, crash_loop(draw, longest_outage=45), is_called=False), [never]))


def test_two_outages_are_no_crash_loop(prometheus, tmp_path):
    def scenario(draw):
        end, again, last = sorted(draw.sample(range(START, 600), 3))
        inputs = series(draw, lambda now: START <= now < end or again <= now < last)
        return inputs, [count(f"max_over_time({FLAPS}[1h])", END, 0)]

    check(tmp_path, scenario)
