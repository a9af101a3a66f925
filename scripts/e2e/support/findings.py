"""The findings that a node reports."""

import json

from harness.process import TIMEOUT, wait_for


def findings(node):
    return {
        (finding["check"], finding["subject"])
        for finding in json.loads(node.get("/health?stats")[1])["stats"]["findings"]
    }


def await_findings(node, *wanted):
    wait_for(lambda: findings(node) == set(wanted), f"the findings are {wanted}", 2 * TIMEOUT, interval=1)


def stats(pair):
    return json.loads(pair.entry.get("/health?stats")[1])["stats"]


def fix_of(cluster, check):
    items = json.loads(cluster.attempt("doctor", "-ojson").stdout)["items"]
    [finding] = [item for item in items if item["check"] == check]
    return finding["what"], finding["fix"]
