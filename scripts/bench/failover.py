#!/usr/bin/env python3
"""Measures what callers notice when a provider is killed or stopped, and when all nodes are restarted.

Starts a coordinator, where calls enter, and three nodes that provide demo.v1.Greeter, and calls SayHello (declared free of
side effects) at a fixed rate. After a third of the time,

- kill: one provider gets SIGKILL;
- stop: one provider gets SIGTERM, which drains it.

Each of these is a separate run with new providers. A third run restarts the five nodes of a cluster one by one, each as soon
as the previous one knows all providers again, while p2p-client makes calls that may enter at any of them:

- rolling: --rolling-rate calls per second, for as long as it takes.

Prints the failed calls, the p99 for each half second, measured from when calls were due so that waiting counts, and for how
long the p99 was more than twice as high as before. Exit code 1 if a call failed, whatever the
p99. Standard library only. Takes about two minutes after the build.
"""

import argparse
import json
import os
import signal
import statistics
import time

from harness import released
from harness.nodes import Cluster, binaries, program
from harness.process import TIMEOUT, Trouble, main_with, wait_for

# Seconds that each row of the result covers.
EVERY = 0.5
# The first seconds, in which connections are opened, do not count as the normal state.
WARMUP = 1.0
PROVIDERS = ["greeter-1", "greeter-2", "greeter-3"]
METHOD = "demo.v1.Greeter/SayHello"
# Seconds of load while five nodes are restarted.
ROLLING_SECONDS = 40


def measure(folder, arguments, how):
    """Returns the result of one run, and the second at which the provider got its signal."""
    with Cluster(folder, ["entry", *PROVIDERS], {"rate_limit_enabled": False}) as cluster:
        entry = cluster.start("entry").await_ready()
        greeter = program(folder, "examples", "greeter")
        providers = [cluster.start(name, binary=greeter) for name in PROVIDERS]
        wait_for(lambda: knows(cluster, entry, PROVIDERS), "the entry node routes to all providers", interval=0.2)
        command = [program(folder, "examples", "bench"), "pace", "--address", entry.address, *cluster.tls_arguments("admin"),
                   "--rate", str(arguments.rate), "--seconds", str(arguments.seconds), "--every", str(EVERY)]  # fmt: skip
        load = cluster.run("pace", command)
        time.sleep(arguments.seconds / 3)
        load.alive()
        signalled = time.time()
        os.kill(providers[0].pid, how)
        result = outcome(load, arguments.seconds)
        samples = entry.metrics()
        result["retries"] = {name: value for name, value in samples.items() if name.startswith("p2p_retries") and value}
        return result, signalled - result["began_unix"]


def roll(folder, arguments):
    """Restarts every node. Returns the result, and the times at which each was told to stop."""
    names = [f"node-{number}" for number in range(1, 6)]
    # The client also enters at workers, which cannot vouch for the name in its certificate.
    access = [{"methods": ["demo.v1.Greeter/*"], "allow": ["authenticated"]}]
    with Cluster(folder, names, {"rate_limit_enabled": False, "access": access}) as cluster:
        greeter = program(folder, "examples", "greeter")
        nodes = {name: cluster.start(name, binary=greeter) for name in names}
        for node in nodes.values():
            wait_for(lambda: knows(cluster, node, names), f"{node.name} routes to all", interval=0.2)
        first, *others = (node.address for node in nodes.values())
        command = [program(folder, "examples", "bench"), "pace", "--address", first, *(f"--or={other}" for other in others),
                   *cluster.tls_arguments("admin"), "--rate", str(arguments.rolling_rate), "--every", str(EVERY),
                   "--seconds", str(ROLLING_SECONDS)]  # fmt: skip
        load = cluster.run("pace", command)
        time.sleep(3)
        signalled = []
        for name in names:
            load.alive()
            signalled.append(time.time())
            nodes[name].forget_connection()
            nodes[name].child.terminate()
            nodes[name].child.wait(TIMEOUT)
            node = nodes[name] = cluster.start(name, binary=greeter, port=nodes[name].port)
            wait_for(lambda: knows(cluster, node, names), f"{name} is back and routes to all", interval=0.2)
        load.alive()
        return outcome(load, ROLLING_SECONDS), signalled


def knows(cluster, node, providers):
    """Whether calls that enter at `node` can go to all `providers`."""
    if not node.ready():
        return False
    listed = json.loads(cluster.p2pctl("-o", "json", "rpc", "list", at=node.address))["items"]
    return any(item["path"] == METHOD and set(item["providers"]) == set(providers) for item in listed)


def outcome(load, seconds):
    """Waits for the load to end and returns what it printed."""
    code = load.child.wait(seconds + 60)
    with open(load.log) as log:
        text = log.read()
    if code != 0:
        raise Trouble(f"the load exited with {code}:\n{text[-2000:]}")
    return json.loads(text.strip().splitlines()[-1])


def report_rolling(result, signalled):
    """Prints the run with restarts and returns its number of failed calls."""
    rows = result["rows"]
    failed, answered = (sum(row[key] for row in rows) for key in ("failed", "answered"))
    at = ", ".join(f"{moment - result['began_unix']:.1f}" for moment in signalled)
    print(f"\nevery node restarted, after {at} s")
    print(f"  calls        {answered} answered, {failed} failed{'' if not failed else ': ' + result['first_failure']}   [0 failed]")
    print("  p99 in ms    " + " ".join(f"{row['p99_ms'] or float('nan'):.1f}" for row in rows))
    return failed


def report(words, result, signalled):
    """Prints a run and returns its number of failed calls."""
    rows = result["rows"]
    failed, answered = (sum(row[key] for row in rows) for key in ("failed", "answered"))
    before = [row["p99_ms"] for row in rows if WARMUP <= row["at"] < signalled - EVERY and row["p99_ms"]]
    normal = statistics.median(before)
    high = [row["at"] + EVERY for row in rows if row["at"] + EVERY > signalled and (row["p99_ms"] or 1e9) > 2 * normal]
    print(f"\n{words}, after {signalled:.1f} s")
    print(f"  calls        {answered} answered, {failed} failed{'' if not failed else ': ' + result['first_failure']}   [0 failed]")
    print(f"  p99 before   {normal:.1f} ms")
    back = max(0.0, max(high, default=signalled) - signalled)
    print(f"  p99 more than twice that until {back:.1f} s after the signal")
    print("  p99 in ms    " + " ".join(f"{row['p99_ms'] or float('nan'):.1f}" for row in rows))
    print("  retries      " + (", ".join(f"{name} {value:.0f}" for name, value in result["retries"].items()) or "none"))
    return failed


def run():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", type=int, default=5000, help="calls per second (default 5000)")
    parser.add_argument("--rolling-rate", type=int, default=2000, help="calls per second during the restarts (default 2000)")
    parser.add_argument("--seconds", type=float, default=15, help="seconds of each run (default 15)")
    parser.add_argument("--out", help="file to append the results to, as a line of JSON")
    parser.add_argument("--no-build", action="store_true", help="use existing release binaries")
    parser.add_argument("--debug", action="store_true", help="use existing debug binaries, to try the script rather than to measure")
    arguments = parser.parse_args()

    folder = (
        released.TARGET / "debug"
        if arguments.debug
        else binaries(not arguments.no_build, "--bins", "--example", "greeter", "--example", "bench")
    )
    failed, results = 0, {}
    for name, words, how in (("kill", "SIGKILL", signal.SIGKILL), ("stop", "SIGTERM", signal.SIGTERM)):
        result, signalled = measure(folder, arguments, how)
        failed += report(words, result, signalled)
        results[name] = {"signalled": signalled, **result}
    result, signalled = roll(folder, arguments)
    failed += report_rolling(result, signalled)
    results["rolling"] = {"signalled": signalled, **result}
    if arguments.out:
        at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        with open(arguments.out, "a") as out:
            print(json.dumps({"at": at, **results}), file=out)
    return 1 if failed else 0


if __name__ == "__main__":
    main_with(run)
