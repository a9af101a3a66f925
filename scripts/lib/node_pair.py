"""Two nodes, for checks with servers that others wrote."""

import json
import signal

from nodes import Cluster, Node, wait_for


class Pair:
    """An entry node, and the provider's node."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.entry, self.provider = self.start("entry"), self.start("provider")

    def start(self, name: str, port: int | None = None) -> Node:
        node: Node = self.cluster.start(name, port=port, joins=port is None or name != "entry")
        wait_for(node.ready, f"{name} is ready")
        return node

    def restart(self, node: Node, how: signal.Signals) -> Node:
        node.stop(how)
        return self.start(node.name, node.port)

    def services(self, *arguments: str) -> None:
        self.cluster.p2pctl("services", *arguments, at=self.provider.address)

    def awaits(self, service: str, state: str | None) -> None:
        """Waits until the entry node lists the service in `state`, or not at all."""

        def listed() -> bool:
            items = json.loads(self.cluster.p2pctl("services", "list", "-o", "json"))["items"]
            return bool({item["name"]: item["state"] for item in items}.get(service) == state)

        wait_for(listed, f"{service} is {state}", pause=0.2)
