"""Turns the fleet's table of services into the services, listeners and names of one host."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

Entry = Mapping[str, Any]
Groups = Mapping[str, Sequence[str]]

OWN_FIELDS = {"service", "address", "name", "servers", "clients"}
LISTENER_FIELDS = {"namespace", "workload", "allowed_origins"}
SERVICE_FIELDS = {
    *("upstream", "protocol", "namespace", "instance", "labels", "reflection", "proto", "import_paths", "descriptors"),
    *("health", "health_url", "health_interval", "standby", "max_concurrent", "timeout", "stream_idle_timeout"),
    *("tls_ca", "tls_cert", "tls_key", "tls_server_name", "share_connections", "check_bodies"),
    *("health_timeout", "health_host", "fence", "source_address", "one_active"),
}
LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
NAME_MAX = 253
# The node has this port on all addresses.
NODE_PORT = 8001
# The schemes of databases, with their default ports.
DATABASES = {
    **{"postgres": 5432, "postgresql": 5432, "mysql": 3306, "mariadb": 3306, "redis": 6379, "valkey": 6379},
    **{"memcached": 11211, "memcache": 11211, "amqp": 5672},
}


def with_port(address: object) -> str:
    """Adds the default port to a database's URL that has none."""
    url = str(address).rstrip("/")
    scheme = url.partition("://")[0]
    if scheme in DATABASES and not re.search(r":[0-9]+$", url):
        return f"{url}:{DATABASES[scheme]}"
    return url


def socket_of(address: object) -> str:
    """Spells an upstream, or the address of a listener, as IP:PORT."""
    host, _, port = with_port(address).rpartition("//")[2].rpartition(":")
    return f"{'127.0.0.1' if host in ('', 'localhost') else host}:{port}"


def host_name(text: object) -> str:
    name = str(text).lower()
    last = name.rpartition(".")[2]
    if not re.fullmatch(rf"({LABEL}\.)*{LABEL}", name) or len(name) > NAME_MAX or last.isdigit():
        raise ValueError(f"{text!r} is no host name; use letters, digits, hyphens and dots, as in orders.internal")
    if last == "localhost":
        raise ValueError(f"many programs resolve {name} to 127.0.0.1 by themselves; use a name such as orders.internal")
    return name


def hosts_of(listed: str | Sequence[str], groups: Groups) -> set[str]:
    names = [listed] if isinstance(listed, str) else listed
    if unknown := [name for name in names if name not in groups and name not in groups["all"]]:
        raise ValueError(f"the inventory has no host or group {unknown[0]!r}")
    return {host for name in names for host in groups.get(name, [name])}


class Row:
    def __init__(self, entry: Entry, groups: Groups) -> None:
        if not isinstance(entry, Mapping):
            raise ValueError("a row is a mapping with service, address, servers and clients")
        if unknown := sorted(set(entry) - OWN_FIELDS - LISTENER_FIELDS - SERVICE_FIELDS):
            raise ValueError(f"unknown field {unknown[0]!r}")
        if missing := [key for key in sorted({*OWN_FIELDS, *entry} - {"name"}) if entry.get(key) in (None, "")]:
            raise ValueError(f"{missing[0]} is missing")
        self.address = str(entry["address"])
        self.ip, _, port = self.address.rpartition(":")
        if not re.fullmatch(r"[0-9.]+:[1-9][0-9]*", self.address) or int(port) >= 1 << 16:
            raise ValueError(f"the address {self.address!r} is not like 127.77.0.1:5432")
        if not ipaddress.IPv4Address(self.ip).is_loopback and "workload" not in entry:
            raise ValueError(f"{self.ip} is not on loopback; take an address such as 127.77.0.1")
        if int(port) == NODE_PORT:
            raise ValueError(f"the node itself has the port {port}")
        self.name = host_name(entry["name"]) if entry.get("name") else None
        if self.name in groups["all"]:
            raise ValueError(f"the name {self.name} would hide that host of the inventory")
        self.servers = hosts_of(entry["servers"], groups)
        self.clients = hosts_of(entry["clients"], groups)
        scheme = str(entry.get("upstream", "tcp:")).partition(":")[0]
        is_tcp = scheme == "tcp" or scheme in DATABASES
        if not is_tcp and scheme not in ("http", "https", "unix"):
            raise ValueError("upstream begins with tcp://, http://, https:// or unix:, or with a database's scheme")
        protocol = entry.get("protocol", "tcp" if is_tcp else "grpc")
        if protocol not in ("grpc", "http", "tcp"):
            raise ValueError("protocol is grpc, http or tcp")
        upstream = f"{'tcp' if protocol == 'tcp' else 'http'}://{self.address}"
        self.service = {"name": entry["service"], "upstream": upstream}
        self.service.update({key: entry[key] for key in entry if key in SERVICE_FIELDS})
        if scheme in DATABASES:
            self.service["upstream"] = with_port(entry["upstream"])
        self.listener = {"listen": self.address, **{key: entry[key] for key in entry if key in LISTENER_FIELDS}}
        if protocol != "grpc":
            self.listener.update(service=entry["service"], protocol=protocol)
        if protocol != "tcp" and self.name:
            self.listener["hosts"] = [self.name]

    def is_bound_on(self, host: str) -> bool:
        """Whether the server itself has the address there."""
        return host in self.servers and socket_of(self.service["upstream"]) == self.address


def read(table: Sequence[Entry], groups: Groups) -> list[Row]:
    rows: dict[str, Row] = {}
    names: dict[str, str] = {}
    for number, entry in enumerate(table or [], 1):
        try:
            row = Row(entry, groups)
            if (first := rows.setdefault(row.address, row)) is not row:
                raise ValueError(f"{row.address} is already the address of {first.service['name']}")
            for other in rows.values():
                if identity(other.service) == identity(row.service) and other.ip != row.ip:
                    raise ValueError(f"its service is already at {other.address}; each replica needs its own")
            if row.name and names.setdefault(row.name, row.ip) != row.ip:
                raise ValueError(f"{row.name} is already the name of {names[row.name]}")
        except ValueError as error:
            raise ValueError(f"p2p_node_table, row {number}: {error}") from None
    return list(rows.values())


def identity(service: Entry) -> list[object]:
    return [service.get(key) for key in ("namespace", "name", "instance")]


def p2p_plan(
    table: Sequence[Entry], groups: Groups, host: str, services: Sequence[Entry] = (), listeners: Sequence[Entry] = ()
) -> dict[str, list[Any]]:
    """Adds the part of `host` to its own `services` and `listeners`. The `names` are lines for /etc/hosts."""
    rows = read(table, groups)
    served = [row for row in rows if host in row.servers]
    reached = [row for row in rows if host in row.clients and not row.is_bound_on(host)]
    services = [*services, *(row.service for row in served)]
    listeners = [*listeners, *(row.listener for row in reached)]
    upstreams = [socket_of(service.get("upstream")) for service in services]
    listening = [socket_of(listener.get("listen")) for listener in listeners]
    for address in [*(row.address for row in reached), *(socket_of(row.service["upstream"]) for row in served)]:
        if listening.count(address) + (address in upstreams) > 1:
            raise ValueError(f"p2p_node_table: on {host}, a listener would share {address} with a server or a listener")
    for row in served:
        if list(map(identity, services)).count(identity(row.service)) > 1:
            raise ValueError(f"p2p_node_table: {host} would serve {row.service['name']} twice")
    named = [row for row in rows if row.name and (host in row.clients or row.is_bound_on(host))]
    return {"services": services, "listeners": listeners, "names": sorted({f"{row.ip} {row.name}" for row in named})}


class FilterModule:
    def filters(self) -> dict[str, Callable[..., object]]:
        return {"p2p_plan": p2p_plan}
