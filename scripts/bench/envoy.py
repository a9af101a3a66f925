"""Two Envoys in a row, as a mesh runs its sidecars: with mutual TLS, and a rule that admits only the first."""

import json
from pathlib import Path
from typing import Any, Literal

from harness import proxy_pairs
from harness.nodes import Cluster
from harness.process import free_ports
from harness.proxy_pairs import Pair

Message = dict[str, Any]
Protocol = Literal["grpc", "http", "tcp"]
HTTP_OPTIONS = "upstreams.http.v3.HttpProtocolOptions"
CALLER = {"authenticated": {"principal_name": {"suffix": "/entry"}}}
RULES = {"policies": {"entry": {"permissions": [{"any": True}], "principals": [CALLER]}}}
# The defaults of 1,024 would refuse the streams that measure memory.
LIMITS = dict.fromkeys(["max_connections", "max_requests", "max_pending_requests"], 100_000)


def version(binary: str) -> str:
    return proxy_pairs.version("Envoy", binary, "--version")


def extension(name: str, fields: Message) -> Message:
    return {"name": name, "typed_config": fields | {"@type": f"type.googleapis.com/envoy.extensions.{name}"}}


def loopback(port: int) -> Message:
    return {"address": {"socket_address": {"address": "127.0.0.1", "port_value": port}}}


def tls(cluster: Cluster, name: str, side: str, **more: bool) -> Message:
    own = {"certificate_chain": {"filename": cluster.certificate(name)}, "private_key": {"filename": cluster.key(name)}}
    common = {
        "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
        "tls_certificates": [own],
        "validation_context": {"trusted_ca": {"filename": cluster.certificate("ca")}},
        "alpn_protocols": ["h2"],
    }
    context = extension(f"transport_sockets.tls.v3.{side}TlsContext", {"common_tls_context": common, **more})
    return {"transport_socket": context}


def filters(protocol: Protocol, authorizes: bool) -> Message:
    prefix = {"stat_prefix": "bench"}
    if protocol == "tcp":
        rule = extension("filters.network.rbac.v3.RBAC", {**prefix, "rules": RULES})
        proxy = extension("filters.network.tcp_proxy.v3.TcpProxy", {**prefix, "cluster": "next"})
        return {"filters": [rule, proxy] if authorizes else [proxy]}
    rule = extension("filters.http.rbac.v3.RBAC", {"rules": RULES})
    router = extension("filters.http.router.v3.Router", {"dynamic_stats": False})
    route = {"match": {"prefix": "/"}, "route": {"cluster": "next", "timeout": "0s"}}
    manager = {
        **prefix,
        "generate_request_id": False,
        # What nginx sends by default.
        "http_protocol_options": {"accept_http_10": True},
        "route_config": {"virtual_hosts": [{"name": "bench", "domains": ["*"], "routes": [route]}]},
        "http_filters": [rule, router] if authorizes else [router],
    }
    return {"filters": [extension("filters.network.http_connection_manager.v3.HttpConnectionManager", manager)]}


def upstream(port: int, is_http2: bool) -> Message:
    endpoints = [{"lb_endpoints": [{"endpoint": loopback(port)}]}]
    http2 = extension(HTTP_OPTIONS, {"explicit_http_config": {"http2_protocol_options": {}}})["typed_config"]
    return {
        "name": "next",
        "load_assignment": {"cluster_name": "next", "endpoints": endpoints},
        "circuit_breakers": {"thresholds": [LIMITS]},
        "typed_extension_protocol_options": {f"envoy.extensions.{HTTP_OPTIONS}": http2} if is_http2 else {},
    }


def pair(binary: str, cluster: Cluster, server: int, protocol: Protocol, cores: str | None = None) -> Pair:
    """Each has one worker if it is pinned to `cores`, and otherwise one per core."""
    secure, plain, between = free_ports(3)
    mutual = tls(cluster, "provider", "Downstream", require_client_certificate=True)
    passing = filters(protocol, authorizes=False)
    sidecars = [
        ({between: filters(protocol, authorizes=True) | mutual}, upstream(server, protocol == "grpc")),
        (
            {secure: passing | tls(cluster, "entry", "Downstream"), plain: passing},
            upstream(between, protocol != "tcp") | tls(cluster, "entry", "Upstream"),
        ),
    ]
    processes = []
    for chains, onward in sidecars:
        listeners = [loopback(port) | {"filter_chains": [chain]} for port, chain in chains.items()]
        port = next(iter(chains))
        config = Path(cluster.directory, f"envoy-{port}.json")
        config.write_text(json.dumps({"static_resources": {"listeners": listeners, "clusters": [onward]}}))
        workers = ["--concurrency", "1"] if cores else []
        processes.append(cluster.run(config.name, [binary, "--disable-hot-restart", *workers, "-c", config], cores))
        # No probe of its port, which a TCP proxy would pass on to the server.
        processes[-1].await_output("starting main dispatch loop")
    return Pair(f"127.0.0.1:{secure}", processes, plain)
