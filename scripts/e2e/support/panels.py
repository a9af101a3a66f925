"""Evaluates the queries of the shipped dashboards at a host's Prometheus, as Grafana would send them."""

import json
from pathlib import Path
from urllib.parse import urlencode

from harness.host import Host
from harness.process import ROOT

RATE_SECONDS = 20
VARIABLES = {"$cluster": "shop", "$node": ".*", "$__rate_interval": f"{RATE_SECONDS}s", "$__range": "1h"}


def queries() -> dict[tuple[str, str], str]:
    """Each query, by the title of its panel and its legend."""
    files = Path(ROOT, "deploy/grafana").glob("*.json")
    panels = [panel for file in files for panel in json.loads(file.read_text())["panels"]]
    return {(panel["title"], target["legendFormat"]): target["expr"] for panel in panels for target in panel["targets"]}


def values(host: Host, title: str, legend: str | None = None, service: str = ".*") -> dict[str, float]:
    """The current values of a panel, by the values of their labels."""
    [query] = (query for key, query in queries().items() if key[0] == title and legend in (None, key[1]))
    for name, value in (VARIABLES | {"$service": service}).items():
        query = query.replace(name, value)
    url = f"http://127.0.0.1:9090/api/v1/query?{urlencode({'query': query})}"
    result = json.loads(host.run(f"curl -sS --fail-with-body {url}"))["data"]["result"]
    return {" ".join(series["metric"].values()): float(series["value"][1]) for series in result}
