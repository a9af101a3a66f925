"""Two proxies in a row in front of a service: nodes, haproxy or nginx. The first hop has TLS, the second h2c."""

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from harness import instructions
from harness.nodes import Cluster
from harness.process import Process, Trouble, free_ports, wait_for

SERVICE = "bench.Echo"
PROTO = """syntax = "proto3";
package bench;
message Item {}
service Echo { rpc Get(Item) returns (Item); rpc Watch(Item) returns (stream Item); }
"""
# h2load has no certificate, and is one client. Its calls are still authorized, charged and counted.
SETTINGS = {
    "access": [{"methods": [f"{SERVICE}/*"], "allow": ["anonymous"]}],
    "rate_limit_overrides": [{"methods": [f"{SERVICE}/*"], "requests": 60_000_000, "burst": 100_000}],
    "calls_per_client_max": 16_384,
    "calls_max": 32_768,
}
POLICY = f"""workloads: {{app: {{nodes: [entry], user: {os.geteuid()}}}}}
access: [{{methods: ["{SERVICE}/*"], allow: [bench, "workload:app"]}}]
providers: [{{services: [{SERVICE}], nodes: ["*"]}}]
"""
HAPROXY = """global
  nbthread 1
  maxconn 2000
  tune.h2.max-concurrent-streams 1024
  tune.h2.initial-window-size 1048576
defaults
  mode http
  timeout connect 5s
  timeout client 10m
  timeout server 10m
  http-reuse always
listen calls
  bind 127.0.0.1:{port} ssl crt {pem} alpn h2
  bind 127.0.0.1:{plain} proto h2
  server next 127.0.0.1:{next} {onward}
"""
NGINX = """daemon off;
master_process off;
pid {prefix}.pid;
error_log stderr;
events {{ worker_connections 4096; }}
http {{
  access_log off;
  client_body_temp_path {prefix}.1; proxy_temp_path {prefix}.2; fastcgi_temp_path {prefix}.3;
  uwsgi_temp_path {prefix}.4; scgi_temp_path {prefix}.5;
  client_max_body_size 0;
  keepalive_requests 1000000000;
  upstream next {{ server 127.0.0.1:{next}; keepalive 512; keepalive_requests 1000000000; }}
  server {{
    listen 127.0.0.1:{port} ssl http2;
    listen 127.0.0.1:{plain} http2;
    ssl_certificate {pem};
    ssl_certificate_key {pem};
    location / {{ grpc_pass {onward}://next; }}
  }}
}}
"""


@dataclass
class Pair:
    address: str
    processes: Sequence[Process]
    # The port at which the first also takes calls without TLS.
    listener: int
    # What each request must carry.
    headers: tuple[str, ...] = ()

    def at_listener(self) -> "Pair":
        return Pair(f"http://127.0.0.1:{self.listener}", self.processes, self.listener)

    def rss_bytes(self) -> int:
        return sum(process.rss_bytes() for process in self.processes)


def nodes(
    cluster: Cluster,
    service: int,
    cores: str | None,
    schema: bool = True,
    counted: bool = False,
    binary: str | None = None,
) -> Pair:
    """Starts the nodes `entry` and `provider` of `cluster`; under callgrind if they are `counted`."""
    proto = Path(cluster.directory, "echo.proto")
    proto.write_text(PROTO)
    upstream = {"name": SERVICE, "upstream": f"http://127.0.0.1:{service}", "health": "tcp", "reflection": False}
    started = []
    listener = free_ports(1)[0]
    own_settings: dict[str, dict[str, object]] = {
        "entry": {"listeners": [{"listen": f"127.0.0.1:{listener}"}]},
        "provider": {"services": [upstream | ({"proto": [str(proto)]} if schema else {})]},
    }
    for name, own in own_settings.items():
        cluster.settings = SETTINGS | own
        before = instructions.under_callgrind(cluster, name) if counted else []
        started.append(cluster.start(name, binary, cores=cores, before=before).await_ready(instructions.PATIENCE))
    wait_for(lambda: '"serving"' in cluster.p2pctl("services", "list", "-o", "json"), "the service", interval=0.5)
    for node in started:
        node.forget_connection()
    return Pair(started[0].address, started, listener)


def with_token(cluster: Cluster, pair: Pair) -> Pair:
    """Applies a policy that admits only this user's workload, and a token that the calls of `pair` then carry."""
    cluster.apply(POLICY)
    token = cluster.p2pctl("token", "issue", "--subject=bench", f"--scope={SERVICE}/*", "--ttl=1h")
    return Pair(pair.address, pair.processes, pair.listener, (f"authorization: Bearer {token}",))


def find(program: str) -> str:
    path = shutil.which(program, path=f"{os.environ['PATH']}:/usr/sbin")
    if path is None:
        raise Trouble(f"{program} is not installed (Debian: apt-get install haproxy nginx-light)")
    return path


def version(program: str, *command: str) -> str:
    done = subprocess.run(command or [find(program), "-v"], capture_output=True, text=True, check=True)
    number = re.search(r"\d+(\.\d+)+", done.stdout + done.stderr)
    return f"{program} {number[0] if number else '?'}"


def competitor(program: str, cluster: Cluster, service: int, cores: str | None) -> Pair:
    """Starts haproxy or nginx twice, with a certificate of `cluster`."""
    pem = Path(cluster.directory, "both.pem")
    pem.write_text(Path(cluster.certificate("entry")).read_text() + Path(cluster.key("entry")).read_text())
    template, flags, over_tls, over_h2c = {
        "haproxy": (HAPROXY, ["-db", "-f"], f"ssl ca-file {cluster.certificate('ca')} alpn h2", "proto h2"),
        "nginx": (NGINX, ["-c"], "grpcs", "grpc"),
    }[program]
    first, second = free_ports(2)
    processes = []
    for port, next_port, onward in (second, service, over_h2c), (first, second, over_tls):
        config = Path(cluster.directory, f"{program}-{port}")
        plain = free_ports(1)[0]
        config.write_text(
            template.format(port=port, plain=plain, next=next_port, onward=onward, pem=pem, prefix=config)
        )
        processes.append(cluster.run(config.name, [find(program), *flags, config], cores))
        processes[-1].await_port(port)
    return Pair(f"127.0.0.1:{first}", processes, plain)
