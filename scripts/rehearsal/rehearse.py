#!/usr/bin/env python3
"""Runs a small company (company.py) through a year in ten minutes, with work that a seed draws (operations.py).

  - What is planned fails no call and cuts no connection, and faults heal without a hand (ledger.py).
  - No POST is repeated (payments.py).
  - Callers who are denied or revoked never get through.
  - Files, connections, tasks, metric series, state on disk and memory level off (levels.py).
  - Findings and alerts name each lasting fault, and nothing else (alarms.py).
  - No secret appears in a log, metric or output (leaks.py).

Runs in namespaces of its own, as root, because its hosts have several users. Needs util-linux, iproute2, nftables,
faketime and curl; installs PostgreSQL, Redis, Prometheus and their clients in the target directory if they are missing.
"""

import argparse
import os
import re
import sys
import time
from pathlib import Path
from random import Random

import leaks
import payments
from company import HERE, Company
from harness import namespaces, released, servers
from harness.host import prepare_hosts
from harness.nodes import binaries
from harness.process import Trouble, main_with
from ledger import Ledger
from levels import Levels
from operations import OPERATIONS

LINES_PRINTED = 30


def operate(company: Company, names: list[str], random: Random, seconds: float) -> None:
    """Performs each operation once, and then more until the time is up."""
    end = time.monotonic() + seconds
    first_round = random.sample(names, len(names))
    while first_round or time.monotonic() < end:
        name = first_round.pop() if first_round else random.choice(names)
        company.ledger.log(name)
        OPERATIONS[name](company, random)
        company.settle()
        time.sleep(random.uniform(0, 8))


def print_logs() -> None:
    for log in sorted([*Path().glob("*/node.log"), *Path().glob("*/connect-*.log")]):
        lines = [line for line in log.read_text().splitlines() if not re.search(" INFO |refused a caller", line)]
        print(f"\n--- {log}, without INFO and denials", *lines[-LINES_PRINTED:], sep="\n")


def rehearse(arguments: argparse.Namespace) -> int:
    os.umask(0o022)
    os.chmod(".", 0o755)
    for name in set(os.environ) - {"PATH", "PYTHONPATH", "GRPC_VERBOSITY", namespaces.INSIDE}:
        del os.environ[name]
    prepare_hosts(arguments.binaries)
    released.protoc(f"-I{HERE}", "--python_out=.", "--grpc_python_out=.", HERE / "orders.proto")
    ledger = Ledger()
    ledger.log(f"seed {arguments.seed}")
    try:
        company = Company(ledger)
        company.set_up()
        levels = Levels(company)
        names = [name for name in arguments.only if name not in arguments.without]
        operate(company, names, Random(arguments.seed), 60 * arguments.minutes)
        violations = [*levels.violations(), *company.alarms.violations(), *leaks.violations(company)]
        print(*levels.summary(), sep="\n")
    except (Trouble, OSError) as trouble:
        violations = [str(trouble)]
    violations += ledger.violations()
    violations += payments.violations()
    print(*(f"{count:9} requests {outcome}" for outcome, count in ledger.summary().most_common()), sep="\n")
    if violations:
        Path("violations.txt").write_text("\n".join(violations))
        print_logs()
        print(f"\n{len(violations)} violations:", *violations[:LINES_PRINTED], sep="\n")
    ledger.log(f"seed {arguments.seed} {'failed' if violations else 'passed'}")
    return int(bool(violations))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, metavar="DIR", help="default: build them in the release profile")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--only", nargs="+", choices=OPERATIONS, default=list(OPERATIONS), metavar="OPERATION")
    parser.add_argument("--without", nargs="+", choices=OPERATIONS, default=[], metavar="OPERATION")
    parser.add_argument("--keep", action="store_true", help="keep the logs even if it passes")
    arguments = parser.parse_args()
    if namespaces.is_inside():
        return rehearse(arguments)
    if os.geteuid() != 0:
        raise Trouble("run it as root: its hosts have several users")
    released.enter_grpc_environment()
    servers.install_postgresql()
    servers.install_redis()
    servers.install_prometheus()
    built = Path(arguments.binaries or binaries(True)).resolve()
    return namespaces.rerun(*sys.argv[1:], f"--binaries={built}", keep=arguments.keep).returncode


if __name__ == "__main__":
    main_with(main)
