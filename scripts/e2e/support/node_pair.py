"""The most common mesh: clients enter at one node, and another provides their services."""

import signal

from harness.nodes import Cluster, Node

from .mesh import Mesh


class Pair:
    """Two running nodes of a mesh. Each method goes to the node whose role it is."""

    def __init__(self, mesh: Mesh, entry: Node, provider: Node) -> None:
        self.mesh = mesh
        self.cluster = mesh.cluster
        self.entry = entry
        self.provider = provider

    def restart(self, node: Node, how: signal.Signals) -> Node:
        node.stop(how)
        return self.mesh.start_again(node.name)

    def reversed(self) -> "Pair":
        """The same nodes with their roles swapped, for a server that is also a client."""
        return Pair(self.mesh, entry=self.provider, provider=self.entry)

    def services(self, *arguments: str) -> str:
        return self.cluster.p2pctl("services", *arguments, at=self.provider.address)

    def register(self, name: str, port: int, protocol: str = "tcp", *flags: str) -> None:
        self.mesh.register(self.provider.name, name, port, protocol, *flags)

    def allow(self, name: str) -> None:
        self.mesh.allow(name, [self.entry.name])

    def offer(self, name: str, port: int, protocol: str = "tcp", *flags: str) -> int:
        """Lets this user reach the server at `port`, by the README's commands. Returns the port of its listener."""
        self.register(name, port, protocol, *flags)
        self.awaits(name, "serving")
        self.allow(name)
        if protocol == "grpc":
            # A gRPC call names its service itself.
            return self.listen()
        return self.listen(name)

    def route(self, *routes: dict[str, object]) -> None:
        self.mesh.route(*routes)

    def listen(self, *arguments: str) -> int:
        return self.mesh.listen(self.entry.name, *arguments)

    def awaits(self, service: str, state: str | None) -> None:
        self.mesh.await_state(self.entry.name, service, state)


def start_pair(cluster: Cluster) -> Pair:
    """Starts the nodes `entry` and `provider`."""
    mesh = Mesh(cluster)
    return Pair(mesh, mesh.start("entry"), mesh.start("provider"))
