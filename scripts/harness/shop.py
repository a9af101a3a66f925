"""A realistic cluster: nodes in three zones, Python services behind them, and callers. For screenshots and checks of user
interfaces."""

import contextlib
import json
import os

from harness.nodes import Cluster, Node
from harness.process import ROOT, free_ports, wait_for

# An attempt to run a script in other people's browsers through a label.
HOSTILE = "<img src=x onerror=\"document.title='run'\"><script>document.title='run'</script>"
# Node → zone and the services that it provides.
NODES = {
    "coordinator-1": ("eu-1", []),
    "coordinator-2": ("eu-2", []),
    "api-1": ("eu-1", ["shop.Orders", "shop.Prices"]),
    "api-2": ("eu-2", ["shop.Orders", "shop.Prices"]),
    "api-3": ("us-1", ["shop.Orders"]),
    "stock-1": ("eu-1", ["shop.Stock"]),
    "stock-2": ("eu-2", ["shop.Stock"]),
    "mail-1": ("us-1", ["shop.Mail"]),
}
# Workload → its node, its calls per second, and the services that it calls.
CALLERS = {
    "checkout": ("api-3", 40, ["shop.Orders", "shop.Prices"]),
    "orders": ("api-2", 20, ["shop.Stock"]),
}
LIB = os.path.join(ROOT, "scripts", "lib")


@contextlib.contextmanager
def shop(folder, python):
    """Yields the cluster and its nodes by name, once all know each other. `python` must have grpcio."""
    names = [f"{name}:coordinator" if name.startswith("coordinator") else name for name in NODES]
    with Cluster(folder, names, cluster_id="shop") as cluster:
        ports = dict(zip(NODES, free_ports(len(NODES))))
        for name, (_, services) in NODES.items():
            if services:
                command = [python, os.path.join(LIB, "any_service.py"), str(ports[name]), *services]
                cluster.run(f"{name}-process", command)
        nodes = {}
        for name, (zone, services) in NODES.items():
            upstream = f"http://127.0.0.1:{ports[name]}"
            cluster.settings = {
                "zone": zone,
                "labels": {"rack": f"r{len(nodes) % 3}", "note": HOSTILE if name == "mail-1" else "ssd"},
                "services": [{"name": service, "upstream": upstream} for service in services],
                "log_level": "info",
                "rate_limit_default_requests": 600,
                "rate_limit_rpc_requests": 6000,
                "rate_limit_rpc_burst": 100,
            }
            nodes[name] = cluster.start(name)
        first = nodes["coordinator-1"]
        first.await_ready()
        wait_for(lambda: list(first.states().values()) == ["alive"] * len(NODES), "all know each other", interval=0.3)
        wait_for(lambda: {"shop.Orders", "shop.Mail"} <= services_of(first), "the services are known", interval=0.3)
        add_callers(cluster, nodes, python)
        add_web(cluster, nodes, python)
        yield cluster, nodes


def add_callers(cluster: Cluster, nodes: dict[str, Node], python: str) -> None:
    """Starts the gRPC clients, each at a listener of its workload."""
    for workload, (node, pace, services) in CALLERS.items():
        for service in services:
            providers = ",".join(name for name, (_, provided) in NODES.items() if service in provided)
            cluster.p2pctl("policy", "allow", service, f"--workload={workload}", f"--nodes={node}", f"--providers={providers}")
        port = free_ports(1)[0]
        file = os.path.join(cluster.directory, f"{node}.yaml")
        cluster.p2pctl("listeners", "add", f"--listen={port}", f"--workload={workload}", f"--file={file}", at=nodes[node].address)
        cluster.run(workload, [python, os.path.join(LIB, "any_caller.py"), f"127.0.0.1:{port}", str(pace), *services])


def add_web(cluster: Cluster, nodes: dict[str, Node], python: str) -> None:
    """Adds an HTTP service and a TCP service, with a client of each. A web server stands in for both."""
    server = free_ports(1)[0]
    cluster.run("web", [python, "-m", "http.server", "--bind=127.0.0.1", f"--directory={LIB}", str(server)]).await_port(server)
    for name, node, upstream in (
        ("storefront", "api-3", [f"--upstream=http://127.0.0.1:{server}", "--protocol=http"]),
        ("db.orders", "stock-1", [f"--upstream=tcp://127.0.0.1:{server}"]),
    ):
        cluster.p2pctl("services", "register", name, *upstream, at=nodes[node].address)
        cluster.p2pctl("policy", "allow", name, "--workload=shop", f"--user={os.geteuid()}", "--nodes=api-1", f"--providers={node}")
        port = free_ports(1)[0]
        file = os.path.join(cluster.directory, "api-1.yaml")
        cluster.p2pctl("listeners", "add", name, f"--listen={port}", f"--file={file}", at=nodes["api-1"].address)
        cluster.run(name, ["curl", "--silent", "--rate", "5/s", f"http://127.0.0.1:{port}/stock.proto?[1-10000]"])


def services_of(node):
    """Returns the services that a node knows."""
    return {service for item in json.loads(node.get("/cluster/nodes")[1])["items"] for service in item["services"]}
