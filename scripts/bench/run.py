#!/usr/bin/env python3
"""Runs all comparative benchmarks: calls (compared with nginx, haproxy and NATS), telemetry (with and without metrics and
traces) and gossip (compared with Serf, chitchat and foca).

    scripts/bench/run.py --quick       checks in about two minutes that it works here; too short for reliable figures
    scripts/bench/run.py               runs everything, in about 40 minutes after the build
    scripts/bench/run.py --write       the same, and replaces the tables in docs/benchmarks.md

Prints tables of our figures and those of the others, with ours as a multiple of each. The parts,
scripts/bench/dataplane.py and scripts/bench/gossip.py, describe what they measure and how. Run alone, they have more options.
Use a machine that does nothing else: the report says so if other programs took more than 5 % of its time.

h2load is required. Other systems, and valgrind, are skipped, with a notice, if they are not installed:

    apt-get install --no-install-recommends nghttp2-client nginx-light haproxy nats-server serf valgrind

cargo builds chitchat, foca and the NATS client. Each result is a line in bench.jsonl in the target folder. --from prints the
tables of such a file without measuring, and with --write puts them into the page.
"""

import argparse
import os
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
import dataplane  # noqa: E402
import gossip  # noqa: E402
import network  # noqa: E402
import rivals  # noqa: E402
from calls import Results  # noqa: E402
from gossip_answers import OTHERS, Answers  # noqa: E402
from nodes import ROOT, binaries, main_with  # noqa: E402
from record import Run, place  # noqa: E402

PAGE = os.path.join(ROOT, "docs", "benchmarks.md")
PARTS = {"calls": (dataplane, Results), "telemetry": (dataplane, Results), "gossip": (gossip, Answers)}
# Options of each part, and those for --quick.
SETTINGS = {"calls": [], "telemetry": ["--telemetry"], "gossip": ["--beside", *OTHERS, "--nodes", "16", "128"]}
QUICK = {
    "calls": ["--rounds", "1", "--seconds", "1", "--warmup", "0.3", "--idle", "0", "--mebibytes", "16"],
    "telemetry": ["--rounds", "1", "--seconds", "1", "--warmup", "0.3"],
    "gossip": ["--nodes", "16", "--tries", "1", "--rest", "2", "--window", "3"],
}


def measure(arguments, found):
    """Runs the parts in turn."""
    words = {part: [*SETTINGS[part], *(QUICK[part] if arguments.quick else [])] for part in found.parts}
    if arguments.nodes and "gossip" in words:
        words["gossip"] += ["--nodes", *map(str, arguments.nodes)]
    settings = {part: PARTS[part][0].options(words[part]) for part in found.parts}
    folder = binaries(not arguments.no_build, *dataplane.PARTS)
    if not arguments.no_build:
        rivals.build()
    if not network.enter():
        print("cannot create a network namespace (unshare): other traffic on loopback is counted, too")
    results = {part: PARTS[part][0].measure(chosen, folder) for part, chosen in settings.items()}
    found.measure(folder, arguments.out or os.path.join(os.path.dirname(folder), "bench.jsonl"), results)


def run():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="as short as possible, to try it")
    parser.add_argument("--only", choices=PARTS, help="run only this part")
    parser.add_argument("--nodes", type=int, nargs="+", help="numbers of nodes for gossip (default 16 128)")
    parser.add_argument("--markdown", action="store_true", help="print the tables as Markdown")
    parser.add_argument("--write", nargs="?", const=PAGE, metavar="PAGE", help="put the tables into the page (default docs/benchmarks.md)")
    parser.add_argument("--out", help="file to append results to (default bench.jsonl in the target folder)")
    parser.add_argument("--from", dest="earlier", metavar="FILE", help="print the tables of the last run in this file instead of measuring")
    parser.add_argument("--no-build", action="store_true", help="use existing release binaries")
    arguments = parser.parse_args()
    if arguments.quick and arguments.write:
        parser.error("--quick is too short for figures worth keeping")
    found = Run({part: results() for part, (_, results) in PARTS.items() if arguments.only in (None, part)})
    if arguments.write:
        # Fail now rather than after 40 minutes.
        for part in found.parts:
            place(arguments.write, part)
    if arguments.earlier:
        found.read(arguments.earlier)
    else:
        measure(arguments, found)
    for part in found.measured():
        print(f"\n{found.text(part, arguments.markdown)}")
    if arguments.write:
        found.write(arguments.write)
        print(f"\n{arguments.write} has the new tables; check that its text about them is still true")
    return 0 if found.whole else 1


if __name__ == "__main__":
    main_with(run)
