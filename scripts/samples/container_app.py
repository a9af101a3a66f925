#!/usr/bin/env python3
"""The program in the containers of scripts/checks/check_containers.sh.

serve       an HTTP and a gRPC server, which respond with their caller, or at /name with their host's name
reach       prints each project whose services it reaches by name on their usual ports, with their protocols
idle        writes to $DATABASE_URL when it starts and when it is stopped, with one attempt each
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.request import urlopen

import grpc

PROJECTS = ["shop", "wiki", "report"]
TIMEOUT = 10


class Web(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response_only(200)
        self.end_headers()
        text = socket.gethostname() if self.path.startswith("/name") else self.headers["p2p-principal"]
        self.wfile.write(f"{text}\n".encode())


def serve() -> None:
    def who(_: bytes, context: Any) -> bytes:
        return str(dict(context.invocation_metadata()).get("p2p-principal")).encode()

    methods = {"Ask": grpc.unary_unary_rpc_method_handler(who)}
    handlers = [grpc.method_handlers_generic_handler(f"{project}.Who", methods) for project in PROJECTS]
    server = grpc.server(ThreadPoolExecutor(4), handlers)
    server.add_insecure_port("127.0.0.1:50051")
    server.start()
    ThreadingHTTPServer(("", 8080), Web).serve_forever()


def psql(target: str, query: str) -> bool:
    return subprocess.run(["psql", target, "-c", query], capture_output=True, timeout=TIMEOUT).returncode == 0


def host_name(service: str) -> str:
    """Returns the service's name. Exits if the name is unknown, which would otherwise pass for a denial."""
    name = f"{service}.p2p.internal"
    try:
        socket.gethostbyname(name)
    except socket.gaierror:
        sys.exit(f"cannot resolve {name}")
    return name


def over_tcp(project: str) -> bool:
    host = host_name(f"db.{project}")
    return psql(f"postgresql://shop@{host}/postgres", "select 1")


def over_http(project: str) -> bool:
    host = host_name(f"{project}-web")
    with urlopen(f"http://{host}/", timeout=TIMEOUT) as response:
        assert response.read().decode().strip().endswith(f"/workload/{project}")
    return True


def over_grpc(project: str) -> bool:
    host = host_name("grpc")
    with grpc.insecure_channel(f"{host}:50051") as channel:
        caller = channel.unary_unary(f"/{project}.Who/Ask")(b"", timeout=TIMEOUT)
    assert caller.decode().endswith(f"/workload/{project}")
    return True


def reach() -> None:
    def is_served(call: Callable[[str], bool], project: str) -> bool:
        try:
            return call(project)
        except (OSError, HTTPException, grpc.RpcError, subprocess.TimeoutExpired):
            return False

    calls = {"tcp": over_tcp, "http": over_http, "grpc": over_grpc}
    # In parallel, because each call whose packets are dropped takes the whole timeout.
    with ThreadPoolExecutor(len(PROJECTS) * len(calls)) as pool:
        served = {
            (project, name): pool.submit(is_served, call, project)
            for project in PROJECTS
            for name, call in calls.items()
        }
    for project in PROJECTS:
        if protocols := [name for name in calls if served[project, name].result()]:
            print(f"{project}:", *protocols)


def idle() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    url = os.environ.get("DATABASE_URL", "")
    psql(url, "insert into writes values ('start')")
    signal.sigwait([signal.SIGTERM])
    psql(url, "insert into writes values ('stop')")


MODES: dict[str, Callable[[], None]] = {"serve": serve, "reach": reach, "idle": idle}
MODES[sys.argv[1]]()
