"""Prometheus with the shipped files, and with shorter times."""

import shutil
from pathlib import Path

from alarms import speed_up
from harness.host import Host
from harness.process import ROOT


def start_prometheus(host: Host, file: str, replacements: dict[str, str]) -> None:
    shutil.copytree(Path(ROOT, "deploy/prometheus"), host.folder, dirs_exist_ok=True)
    for rules in host.folder / "alerts.yml", host.folder / "rules.yml":
        rules.write_text(speed_up(rules.read_text()))
    text = (host.folder / file).read_text()
    for old, new in (replacements | {"interval: 15s": "interval: 5s", "interval: 30s": "interval: 5s"}).items():
        text = text.replace(old, new)
    (host.folder / file).write_text(text)
    host.run("install -d -o prometheus series")
    line = f"prometheus --config.file={file} --storage.tsdb.path=series --web.listen-address=127.0.0.1:9090"
    host.start("prometheus", line, "prometheus", ready="ready to receive")


def start_without_secrets(host: Host) -> None:
    """Follows the recipe of monitoring.md on a host with a node."""
    recipe = Path(ROOT, "docs/monitoring.md").read_text().partition("## Set up Prometheus")[2].split("```")[1]
    for line in recipe.splitlines():
        if line.startswith("p2pctl"):
            host.run(line)
    start_prometheus(host, "local.yml", {"/usr/share/p2p-node/prometheus/": ""})
