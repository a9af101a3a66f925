#!/usr/bin/env python3
"""Where calls go when servers fail or are busy: nodes beside grpcio's round_robin and haproxy's leastconn.

Needs haproxy, and installs grpcio in target/released. Listens on loopback only. docs/benchmarks.md has the method.
"""

import argparse
import os

from harness import released
from harness.nodes import binaries
from harness.process import main_with


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=os.path.abspath, metavar="DIR", help="default: a release build")
    arguments = parser.parse_args()
    released.enter_grpc_environment()
    # grpcio reads these when it is imported.
    os.environ.update(GRPC_VERBOSITY="NONE", GRPC_ENABLE_FORK_SUPPORT="0")
    from balance_cases import print_table

    print_table(arguments.binaries or binaries(True))
    return 0


if __name__ == "__main__":
    main_with(main)
