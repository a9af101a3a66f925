#!/usr/bin/env python3
"""Checks that dashboards, rules and alerts query only metrics that exist: every metric, label and value of a closed label in
deploy/grafana and deploy/prometheus must be in docs/metrics.md (which a test compares with a node) or be recorded by a rule.
Also checks that the dashboards match lib/dashboards.py, and that each alert has a severity, a summary, an action, a test,
and a link to its entry in docs/alerts.md.
Prints what is wrong and exits with 1 if anything is."""

import json
import os
import re
import sys

from harness import released

released.enter_grpc_environment()
from harness import dashboards

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
PROMETHEUS = os.path.join("deploy", "prometheus")
# The labels that Prometheus adds to each series of a node, and Prometheus' own series.
TARGET_LABELS = {"cluster_id", "node_id", "role", "zone", "instance", "job"}
OF_PROMETHEUS = {
    "up": TARGET_LABELS,
    "ALERTS": TARGET_LABELS | {"alertname", "alertstate", "severity"},
    "prometheus_sd_http_failures_total": {"instance", "job"},
}
# Words in expressions that are not metrics.
WORDS = set(
    "abs sum min max count avg by without on ignoring and or unless rate increase changes absent round time timestamp vector "
    "histogram_quantile label_values bool offset group_left group_right label_replace end max_over_time last_over_time "
    "count_over_time".split()
)
SERIES = re.compile(r"(?<![\w:.$])([a-zA-Z_:][\w:]*)\s*(?:\{([^{}]*)\})?")
MATCHER = re.compile(r'(\w+)\s*(=~|!~|!=|=)\s*"((?:[^"\\]|\\.)*)"')
RUNBOOK = "file:///usr/share/doc/p2p-node/docs/alerts.md"
FINDINGS = []


def read(*path):
    with open(os.path.join(ROOT, *path), encoding="utf-8") as file:
        return file.read()


def metrics():
    """Reads docs/metrics.md: the labels of each metric, with the set of values of closed labels, and `None` for open ones."""
    known = {}
    for name, kind, labels in re.findall(r"^\| `(\w+)` \| (\w+) \| (.*?) \|", read("docs", "metrics.md"), re.MULTILINE):
        closed = {}
        for label in filter(None, labels.split("; ")):
            label, _, values = label.partition(": ")
            closed[label.strip("`")] = set(values.split(", ")) if values else None
        if kind == "histogram":
            known.update({name + "_sum": closed, name + "_count": closed, name + "_bucket": {**closed, "le": None}})
        else:
            known[name] = closed
    if not known:
        FINDINGS.append("docs/metrics.md lists no metrics; generate it with UPDATE_GOLDEN=1 cargo test --workspace metrics::")
    return known


def check(where, expression, known, recorded):
    """Checks one expression."""
    # Remove grouping clauses, which name no series. Matchers in braces are checked with their metric.
    bare = re.sub(r"\b(?:by|without|on|ignoring)\s*\([^)]*\)", " ", expression)
    bare = re.sub(r"label_values\(((?:[^(){}]|\{[^}]*\})*), \w+\)", r"\1", bare)
    bare = re.sub(r', "[^"]*"', "", bare)
    bare = re.sub(r"\[[^\]]*\]", "", bare)
    for name, braces in SERIES.findall(bare):
        if name in WORDS:
            continue
        if name in known:
            labels = {**known[name], **dict.fromkeys(TARGET_LABELS)}
        elif name in recorded or name in OF_PROMETHEUS:
            labels = dict.fromkeys(OF_PROMETHEUS.get(name, TARGET_LABELS | {"method", "route", "reason", "state"}))
        else:
            FINDINGS.append(f"{where}: nodes have no metric {name}")
            continue
        for label, operator, value in MATCHER.findall(braces):
            if label not in labels:
                FINDINGS.append(f"{where}: {name} has no label {label}")
            elif labels[label] is not None and not value.startswith("$"):
                values = value.split("|") if "~" in operator else [value]
                for wrong in set(values) - labels[label]:
                    FINDINGS.append(f"{where}: the label {label} of {name} is never {wrong}")


def expressions_of(dashboard):
    for panel in dashboard["panels"]:
        for target in panel["targets"]:
            yield panel["title"], target["expr"]
    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "query":
            yield f"${variable['name']}", variable["query"]["query"]


def check_runbook(alerts: str) -> None:
    """Checks that alerts and their entries match one to one, and that each entry has something to run or look at."""
    page = read("docs", "alerts.md")
    entries = dict(re.findall(r"^## (P2p\w+)\n(.*?)(?=^#|\Z)", page, re.MULTILINE | re.DOTALL))
    for alert in alerts.split("- alert: ")[1:]:
        name = alert.split()[0]
        if f"runbook_url: {RUNBOOK}#{name.lower()}\n" not in alert:
            FINDINGS.append(f"alerts.yml: {name} does not link to its entry in docs/alerts.md")
        if "`" not in entries.pop(name, ""):
            FINDINGS.append(f"docs/alerts.md: no entry says what to run for {name}")
    FINDINGS.extend(f"docs/alerts.md: there is no alert {name}" for name in entries)


def main():
    known = metrics()
    rules, alerts, tests = (read(PROMETHEUS, f"{name}.yml") for name in ("rules", "alerts", "alerts_test"))
    recorded = set(re.findall(r"record: (\S+)", rules))
    check_runbook(alerts)
    count = 0
    for file, text in (("rules.yml", rules), ("alerts.yml", alerts)):
        entries = re.split(r"^ *- (?=record|alert)", text, flags=re.MULTILINE)[1:]
        for entry in entries:
            kind, name = re.match(r"(\w+): (\S+)", entry).groups()
            expression = re.search(r"^ *expr: (.+)$", entry, re.MULTILINE)
            if expression is None or expression[1] in ("|", ">"):
                FINDINGS.append(f"{file}: {name} has no single-line expression")
                continue
            check(f"{file}: {name}", expression[1], known, recorded)
            count += 1
            if kind == "alert":
                wanted = {"severity": r"severity: (critical|warning|info)\b", "summary": r"summary: \S", "action": r"action: \S"}
                FINDINGS.extend(f"{file}: {name} has no {what}" for what, how in wanted.items() if not re.search(how, entry))
            if not re.search(rf"(?<![\w:]){re.escape(name)}(?![\w:])", tests):
                FINDINGS.append(f"{file}: {name} has no test in alerts_test.yml")
    for kind in known["p2p_findings"]["kind"] ^ dashboards.FINDINGS.keys():
        FINDINGS.append(f"the finding {kind} is only in one of p2p_findings and lib/dashboards.py")
    for name, generated in dashboards.files().items():
        text = read("deploy", "grafana", name)
        if text != generated:
            FINDINGS.append(f"deploy/grafana/{name} is out of date; run scripts/make_dashboards.py")
        for panel, expression in expressions_of(json.loads(text)):
            check(f"{name}: {panel}", expression, known, recorded)
            count += 1
    if FINDINGS:
        sys.exit("\n".join(FINDINGS))
    print(f"{count} expressions are valid")


if __name__ == "__main__":
    main()
