"""Stock clients of this host's listeners, without retries. Prints one line of JSON for each request.

Usage: clients.py KIND:HABIT...
"""

import hashlib
import itertools
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import closing
from functools import partial
from pathlib import Path

import grpc
import orders_pb2
import orders_pb2_grpc
import psycopg
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from urllib3 import HTTPConnectionPool
from urllib3.exceptions import HTTPError
from websockets.exceptions import WebSocketException
from websockets.sync.client import connect

from credentials import DATABASE_URL, PASSWORD

# A machine without a node has no names, and uses the ports of `services connect`.
HAS_NODE = Path("/etc/p2p/node.yaml").exists()
GRPC = "grpc.p2p.internal" if HAS_NODE else "127.0.0.1:18000"
CACHE = ("db.cache.p2p.internal", 6379) if HAS_NODE else ("127.0.0.1", 16379)
API = "shop-api.p2p.internal"
TIMEOUT = 10
# Longer than a certificate lasts.
LONG_DELAY = 65
# The delay between requests, and whether the connection stays open meanwhile.
HABITS = {
    "steady": (0.4, True),
    "idle": (LONG_DELAY, True),
    "brief": (2, False),
    "rare": (LONG_DELAY, False),
    "busy": (0, True),
}
# A connection, which makes a request for each `next`, and yields the host that responded.
Connection = Generator[str, None, None]


def open_channel() -> grpc.Channel:
    return grpc.insecure_channel(GRPC, [("grpc.use_local_subchannel_pool", 1)])


def unary() -> Connection:
    with open_channel() as channel:
        stub = orders_pb2_grpc.OrdersStub(channel)
        for method in itertools.cycle([stub.Place, stub.Get]):
            yield method(orders_pb2.Order(), timeout=TIMEOUT).host


def watch() -> Connection:
    with open_channel() as channel:
        for order in orders_pb2_grpc.OrdersStub(channel).Watch(orders_pb2.Order()):
            yield order.host


def sql() -> Connection:
    with psycopg.connect(DATABASE_URL, autocommit=True, connect_timeout=TIMEOUT) as connection:
        while True:
            yield connection.execute(
                "insert into orders values (current_setting('cluster_name')) returning *"
            ).fetchone()[0]


def cache() -> Connection:
    retry = Retry(NoBackoff(), 0)
    with redis.Redis(
        *CACHE, password=PASSWORD, socket_timeout=TIMEOUT, single_connection_client=True, retry=retry
    ) as client:
        while True:
            yield client.get("host").decode()


def http(verb: str, path: str, size: int = 32, timeout: float = TIMEOUT) -> Connection:
    with HTTPConnectionPool(API, timeout=timeout, retries=False) as pool:
        while True:
            body = os.urandom(size // 2).hex().encode()
            response = pool.request(verb, path, body=body or None)
            if response.status != 200 or response.data != hashlib.sha256(body).digest():
                raise HTTPError(response.status, response.data)
            yield response.headers["served-by"]


def websocket() -> Connection:
    with connect(f"ws://{API}/") as connection:
        while True:
            connection.send("host?")
            yield connection.recv(TIMEOUT)


KINDS: dict[str, Callable[[], Connection]] = {
    "unary": unary,
    "watch": watch,
    "sql": sql,
    "cache": cache,
    "post": partial(http, "POST", "/payments"),
    "checkout": partial(http, "POST", "/checkout"),
    "upload": partial(http, "POST", "/files", size=1 << 20),
    "poll": partial(http, "GET", "/poll", size=0, timeout=60),
    "websocket": websocket,
}
FAILURES = (grpc.RpcError, psycopg.Error, redis.RedisError, HTTPError, WebSocketException, OSError, StopIteration)


def keep_requesting(kind: str, habit: str) -> None:
    delay, stays_open = HABITS[habit]
    while True:
        with closing(KINDS[kind]()) as connection:
            opened = since = time.monotonic()
            provider = error = ""
            while True:
                start = time.monotonic()
                try:
                    provider = next(connection)
                except FAILURES as failure:
                    error = " ".join(repr(failure).split()).partition(" debug_error_string")[0]
                times = {"opened": opened, "since": since, "start": start, "end": time.monotonic()}
                line = json.dumps({"kind": kind, "habit": habit, "provider": provider, "error": error, **times})
                os.write(1, f"{line}\n".encode())
                if error or not stays_open:
                    break
                since = start
                # The server paces a watch. A reader that lags would learn of a cut long after its cause.
                time.sleep(0 if kind == "watch" else delay)
        time.sleep(1 if stays_open else delay)


for argument in sys.argv[1:]:
    threading.Thread(target=keep_requesting, args=argument.split(":")).start()
