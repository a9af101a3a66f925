#!/usr/bin/env python3
"""Measures gossip among many nodes on this machine, optionally compared with Serf.

For each number of nodes (--nodes accepts several), starts one coordinator and the rest as workers, all at once, and prints:

- join: the time until each node sees all others alive, from the first start and from the last;
- the connections, memory, CPU time and handshakes that this took;
- idle: after a rest, what a node sends within a window: gossip frames according to its metrics, and bytes on loopback
  including TLS, TCP and IP (the interface's counter divided by the number of nodes, as each packet counts once, as sent);
- change: from SIGTERM to a worker until each other node sees that it has left, which is a single change of a record;
- rejoin: from its restart until each other node sees it alive, and until it sees all others;
- kill: from SIGKILL to a worker until each other node sees it down;
- revoke: from the start of `p2pctl token revoke` until every node refuses the token (up to 16 nodes).

--storm also cuts 64 nodes into halves for 6 s (gossip_storm.py). That needs root.

The times come from the nodes' logs, which are read afterwards, so that polling does not distort the measurement. Rate limits
are off.

--beside serf measures Serf, too (Debian: apt-get install --no-install-recommends serf): join, idle, change (a tag) and kill.
It uses UDP without encryption, and its default configuration, except that it retries its seed after a second instead of 30.
If it is missing, it is skipped with a notice.

Runs in its own network namespace if this user may create one; otherwise other traffic on loopback is counted, too. Standard
library only. Takes about 5 minutes for 16 nodes and 6 for 128, and as long again for Serf.
"""

import argparse
import os
from functools import partial

from harness.bench import gossip_storm
from harness import namespaces
from harness.bench import own_gossip
from harness.bench import rival_gossip
from harness.bench.gossip_answers import OTHERS, Answers
from harness.nodes import binaries
from harness.process import main_with
from harness.bench.record import Run


def options(words=None):
    """Parses `words`, or the command line by default."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="*", default=[16], help="numbers of nodes (default 16)")
    parser.add_argument("--beside", choices=OTHERS, nargs="+", default=[], help="other systems to measure")
    parser.add_argument("--storm", action="store_true", help="also measure a short partition of 64 nodes")
    parser.add_argument("--tries", type=int, default=5, help="repetitions of each change; 0 for none (default 5)")
    parser.add_argument("--rest", type=float, default=90, help="seconds for neighbours to settle (default 90)")
    parser.add_argument("--window", type=float, default=120, help="idle seconds (default 120, one rotation of neighbours)")
    parser.add_argument("--patience", type=float, default=120, help="maximum seconds for a change (default 120)")
    parser.add_argument("--seed", type=int, default=1, help="seed for choosing the workers to end (default 1)")
    parser.add_argument("--log-level", default="info", help="log level of the nodes; at least info (default info)")
    parser.add_argument("--logs", help="folder to copy the nodes' logs to")
    parser.add_argument("--json", help="file to append the results to (default gossip.jsonl in the target folder)")
    parser.add_argument("--binaries", type=os.path.abspath, metavar="DIR", help="default: a release build")
    parser.add_argument("--no-build", action="store_true", help="use existing release binaries")
    arguments = parser.parse_args(words)
    if any(number <= arguments.tries for number in arguments.nodes):
        parser.error("--nodes must be greater than --tries")
    return arguments


def measure(arguments, folder):
    """Yields the versions of the other systems, then a result for each system and number of nodes."""
    others, versions = rival_gossip.find(arguments.beside)
    yield {"kind": "versions", "versions": versions}
    for number in arguments.nodes:
        yield {"kind": "gossip", "system": "ours", "nodes": number, **own_gossip.measure(arguments, folder, number)}
        for name, rival in others.items():
            yield {"kind": "gossip", "system": name, "nodes": number, **rival_gossip.measure(rival(number, arguments.patience), arguments)}
    if arguments.storm:
        starts = {"ours": partial(gossip_storm.start_nodes, folder)}
        starts |= {name: partial(gossip_storm.start_serf, rival) for name, rival in others.items()}
        for name, start in starts.items():
            yield {"kind": "gossip", "system": name, "nodes": gossip_storm.NODES, **gossip_storm.measure(start)}


def run():
    arguments = options()
    folder = arguments.binaries or binaries(not arguments.no_build, "--bins")
    if not namespaces.enter():
        print("cannot create a network namespace (unshare): other traffic on loopback is counted, too")
    found = Run({"gossip": Answers()})
    found.measure(folder, arguments.json or os.path.join(os.path.dirname(folder), "gossip.jsonl"), {"gossip": measure(arguments, folder)})
    print(f"\n{found.text('gossip', markdown=False)}")
    return 0 if found.whole else 1


if __name__ == "__main__":
    main_with(run)
