#!/usr/bin/env python3
"""Installs the pinned Python packages in cargo's target directory, and runs pytest with the given arguments."""

import os
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "lib"))

if __name__ == "__main__":
    import released

    released.enter_grpc_environment()
    os.execv(sys.executable, [sys.executable, "-m", "pytest", str(HERE), *sys.argv[1:]])
