#!/usr/bin/env python3
"""Installs the pinned Python packages in cargo's target directory, and runs pytest with the given arguments."""

import os
import sys

from harness import released

if __name__ == "__main__":
    released.enter_grpc_environment()
    os.execv(sys.executable, [sys.executable, "-m", "pytest", os.path.dirname(__file__), *sys.argv[1:]])
