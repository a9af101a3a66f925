"""Nodes with HTTP services, which this user may call as `workload:app` through the listeners of the node `entry`."""

import os
from pathlib import Path
from typing import Any

from harness.nodes import Cluster, Node
from harness.process import wait_for

Entries = list[dict[str, Any]]
POLICY = """workloads: {app: {nodes: [entry], user: %d}}
access: [{methods: %s, allow: ["workload:app"]}]
"""


def start(cluster: Cluster, listeners: Entries, **providers: Entries) -> dict[str, Node]:
    """Starts `entry` and a node for each of `providers`, and waits until all their services are serving."""
    settings = {"entry": {"listeners": listeners}}
    for name, services in providers.items():
        settings[name] = {"services": [service | {"protocol": "http"} for service in services]}
    nodes = {}
    for name, own in settings.items():
        nodes[name] = cluster.start(name, settings=own)
        wait_for(nodes[name].ready, f"{name} is ready")
    methods = sorted({f"{service['name']}/*" for services in providers.values() for service in services})
    policy = Path(cluster.directory, "policy.yaml")
    policy.write_text(POLICY % (os.geteuid(), methods))
    cluster.p2pctl("policy", "apply", str(policy))
    wait_for(lambda: cluster.p2pctl("services", "list").split().count("serving") == len(methods), "services", pause=0.5)
    return nodes
