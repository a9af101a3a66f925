#!/usr/bin/env python3
"""Runs the comparative benchmarks: path (a call through two nodes, beside haproxy, nginx and Envoy), telemetry (with and without
traces) and gossip (beside Serf). docs/benchmarks.md and docs/design/benchmarks.md have the methods.

    scripts/bench/run.py --quick       checks in about two minutes that it works here; too short for reliable figures
    scripts/bench/run.py --only path   one part; this one takes about 15 minutes after the build
    scripts/bench/run.py --write       runs everything, in about 40 minutes, and replaces the tables in those pages

Use a machine that does nothing else: the report says so if other programs took more than 5 % of its time. Serf and valgrind
are skipped, with a notice, if they are not installed:

    apt-get install --no-install-recommends nghttp2-client nginx-light haproxy serf valgrind

build_optimized.sh builds the packaged node, which path and gossip measure. Each result is a line in bench.jsonl in the target folder.
--from prints the tables of such a file without measuring, and with --write puts them into the pages.
"""

import argparse
import os
import subprocess

import gossip  # noqa: E402
from harness import namespaces
import path  # noqa: E402
import telemetry  # noqa: E402
from harness.bench.gossip_answers import OTHERS, Answers
from harness.nodes import binaries
from harness.process import ROOT, Trouble, main_with
from harness.bench.record import Run, place

# The page that has the tables of each part.
PAGES = {
    "path": os.path.join(ROOT, "docs", "benchmarks.md"),
    "telemetry": os.path.join(ROOT, "docs", "design", "benchmarks.md"),
    "gossip": os.path.join(ROOT, "docs", "design", "benchmarks.md"),
}
PARTS = {"path": (path, path.Results), "telemetry": (telemetry, telemetry.Results), "gossip": (gossip, Answers)}
EXAMPLES = {"path": [], "telemetry": ["greeter", "bench"], "gossip": []}
# Options of each part, and those for --quick.
SETTINGS = {"path": [], "telemetry": [], "gossip": ["--beside", *OTHERS, "--storm", "--nodes", "64"]}
QUICK = {
    "path": ["--runs", "1", "--rounds", "1", "--seconds", "0.5", "--no-instructions"],
    "telemetry": ["--rounds", "1", "--seconds", "1", "--warmup", "0.3", "--no-instructions"],
    "gossip": ["--nodes", "16", "--tries", "1", "--rest", "2", "--window", "3"],
}


def measure(arguments, found):
    """Runs the parts in turn."""
    words = {part: [*SETTINGS[part], *(QUICK[part] if arguments.quick else [])] for part in found.parts}
    if arguments.nodes and "gossip" in words:
        words["gossip"] += ["--nodes", *map(str, arguments.nodes)]
    if arguments.envoy and "path" in words:
        words["path"] += ["--envoy", arguments.envoy]
    settings = {part: PARTS[part][0].options(words[part]) for part in found.parts}
    folder = binaries(not arguments.no_build, "--bins", *(f"--example={name}" for part in found.parts for name in EXAMPLES[part]))
    if not arguments.no_build and arguments.only != "telemetry" and subprocess.run([os.path.join(ROOT, "scripts", "build_optimized.sh")]).returncode:
        raise Trouble("the packaged node could not be built")
    if not namespaces.enter():
        print("cannot create a network namespace (unshare): other traffic on loopback is counted, too")
    folders = {"path": folder, "telemetry": folder, "gossip": os.path.join(os.path.dirname(folder), "pgo")}
    results = {part: PARTS[part][0].measure(chosen, folders[part]) for part, chosen in settings.items()}
    found.measure(folder, arguments.out or os.path.join(os.path.dirname(folder), "bench.jsonl"), results)


def run():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="as short as possible, to try it")
    parser.add_argument("--only", choices=PARTS, help="run only this part")
    parser.add_argument("--nodes", type=int, nargs="+", help="numbers of nodes for gossip (default 64)")
    parser.add_argument("--envoy", metavar="FILE", help="compare the path with this Envoy, too")
    parser.add_argument("--markdown", action="store_true", help="print the tables as Markdown")
    parser.add_argument("--write", nargs="?", const=True, metavar="PAGE", help="put the tables into their pages, or all of them into PAGE")
    parser.add_argument("--out", help="file to append results to (default bench.jsonl in the target folder)")
    parser.add_argument("--from", dest="earlier", metavar="FILE", help="print the tables of the last run in this file instead of measuring")
    parser.add_argument("--no-build", action="store_true", help="use existing release binaries")
    arguments = parser.parse_args()
    if arguments.quick and arguments.write:
        parser.error("--quick is too short for figures worth keeping")
    found = Run({part: results() for part, (_, results) in PARTS.items() if arguments.only in (None, part)})
    pages = PAGES if arguments.write is True else dict.fromkeys(PAGES, arguments.write)
    if arguments.write:
        # Fail now rather than after 40 minutes.
        for part in found.parts:
            place(pages[part], part)
    if arguments.earlier:
        found.read(arguments.earlier)
    else:
        measure(arguments, found)
    for part in found.measured():
        print(f"\n{found.text(part, arguments.markdown)}")
    if arguments.write:
        found.write(pages)
        if "path" in found.measured():
            found.parts["path"].draw(os.path.dirname(pages["path"]))
        for page in sorted({pages[part] for part in found.measured()}):
            print(f"\n{page} has the new tables; check that its text about them is still true")
    return 0 if found.whole else 1


if __name__ == "__main__":
    main_with(run)
