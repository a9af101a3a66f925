"""What a node says of findings."""

import json
from contextlib import closing
from http.client import HTTPConnection

from harness.process import PATIENCE, wait_for


def get(port, path, timeout=PATIENCE, **headers):
    with closing(HTTPConnection("127.0.0.1", port, timeout=timeout)) as client:
        client.request("GET", path, headers=headers)
        return client.getresponse().status


def findings(node):
    return {(it["check"], it["subject"]) for it in json.loads(node.get("/health?stats")[1])["stats"]["findings"]}


def await_findings(node, *wanted):
    wait_for(lambda: findings(node) == set(wanted), f"the findings are {wanted}", 2 * PATIENCE, pause=1)


def stats(pair):
    return json.loads(pair.entry.get("/health?stats")[1])["stats"]
