"""What an entry node does if it cannot tell which of two primaries is stale."""

import json
import signal

import pytest

from harness.process import wait_for

from .support.server import serve_http


@pytest.fixture
def primaries(pair, stack):
    """The instances of `db` whose health URL passes. At first, `a` is active and `b` stands by."""
    names = {"a"}
    for instance in "a", "b":
        port = serve_http(stack, lambda request, instance=instance: request.respond(200 if instance in names else 503))
        health = f"--health-url=http://127.0.0.1:{port}/", "--health-interval=200ms"
        pair.register("db", port, "tcp", f"--instance={instance}", "--one-active", *health)
    await_states(pair, a="active", b="not_serving")
    return names


def await_states(pair, **expected):
    def state(instance):
        if instance.get("active_since"):
            return "active"
        return "inactive" if instance.get("inactive") else instance["state"]

    def states():
        return {instance["instance"]: state(instance) for instance in pair.mesh.instances("entry", "db")}

    wait_for(lambda: states() == expected, f"the instances are {expected}", interval=0.2)


def split_brains(pair):
    findings = json.loads(pair.cluster.attempt("doctor", "-ojson").stdout)["items"]
    return [finding for finding in findings if finding["check"] == "split_brain"]


def test_a_node_that_may_have_missed_a_failover_trusts_neither_primary(pair, primaries):
    pair.entry.stop(signal.SIGTERM)
    primaries.add("b")
    wait_for(lambda: "not_serving" not in pair.services("list"), "both pass their checks", interval=0.2)
    pair.mesh.start_again("entry")
    await_states(pair, a="inactive", b="inactive")

    pair.services("drain", "db", "--instance=a")
    await_states(pair, a="draining", b="active")


def test_a_node_that_is_left_with_a_rival_says_how_to_go_on(pair, primaries):
    primaries.add("b")
    wait_for(lambda: split_brains(pair), "both stay healthy", interval=0.5)
    primaries.remove("a")
    await_states(pair, a="not_serving", b="inactive")

    def of_entry():
        return [finding for finding in split_brains(pair) if finding["subject"] == "entry"]

    [finding] = wait_for(of_entry, "the entry node reports its refusal", interval=0.5)
    assert finding["severity"] == "critical"
    pair.cluster.p2pctl(*finding["fix"].split("`")[1].split()[1:])
    await_states(pair, a="draining", b="active")
    wait_for(lambda: not split_brains(pair), "the finding ends", interval=0.5)
