"""Nodes whose services, by default HTTP, this user may call as `workload:app` at the listeners of the node `entry`."""

import os
from typing import Any

from harness.nodes import Cluster, Node

Entries = list[dict[str, Any]]
POLICY = """workloads: {app: {nodes: [entry], user: %d}}
access: [{methods: %s, allow: ["workload:app"]}]
providers: [{services: %s, nodes: %s}]
"""
# As an application behind a load balancer gets them. With the two that a client adds itself, a request has 14.
ORDINARY_HEADERS = {
    "accept": "application/json, text/plain, */*",
    "accept-language": "en-US,en;q=0.9",
    "cache-control": "no-cache",
    "cookie": "session=4f9a1c07e2b84d6a9c35f0d18b7e62aa; theme=dark",
    "if-none-match": '"5d8c72a5edda8d6a"',
    "pragma": "no-cache",
    "x-forwarded-for": "203.0.113.7",
    "x-forwarded-host": "shop.example",
    "x-forwarded-proto": "https",
    "x-real-ip": "203.0.113.7",
    "x-request-id": "0b6e5f3c-7d1a-4c59-8e24-a93f61d7c0b8",
    "x-requested-with": "XMLHttpRequest",
}


def start(cluster: Cluster, listeners: Entries, **providers: Entries) -> dict[str, Node]:
    """Starts `entry` and a node for each of `providers`, and waits until all their services are serving."""
    settings = {"entry": {"listeners": listeners}}
    for name, services in providers.items():
        settings[name] = {"services": [{"protocol": "http"} | service for service in services]}
    nodes = {name: cluster.start(name, settings=own).await_ready() for name, own in settings.items()}
    names = sorted({service["name"] for services in providers.values() for service in services})
    cluster.apply(POLICY % (os.geteuid(), [f"{name}/*" for name in names], names, list(providers)))
    cluster.await_serving(len(names))
    return nodes
