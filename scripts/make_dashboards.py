#!/usr/bin/env python3
"""Writes deploy/grafana/*.json from lib/dashboards.py. Installs the pinned packages in cargo's target directory."""

from pathlib import Path

HERE = Path(__file__).resolve().parent

if __name__ == "__main__":
    from harness import released

    released.enter_grpc_environment()
    from harness import dashboards

    for name, text in dashboards.files().items():
        (HERE.parent / "deploy/grafana" / name).write_text(text)
