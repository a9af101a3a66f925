#!/usr/bin/env python3
"""Writes deploy/grafana/*.json from lib/dashboards.py. Installs the pinned packages in cargo's target directory."""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE / "lib"))

if __name__ == "__main__":
    import released

    released.enter_grpc_environment()
    import dashboards

    for name, text in dashboards.files().items():
        (HERE.parent / "deploy/grafana" / name).write_text(text)
