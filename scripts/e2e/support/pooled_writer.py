"""An application that writes to db.orders over a pool, and over a new connection for each write.

For each write, it prints the time, the connection's name, and the server's `cluster_name` or the error.
It has no timeouts, so only the cluster can free it from a dead server."""

import itertools
import os
import threading
import time
from collections.abc import Iterable

import psycopg

URL = "postgresql://shop:green-tea@db.orders.p2p.internal/postgres"
INSERT = "insert into orders values (current_setting('cluster_name')) returning server"
POOL = ["pooled-1", "pooled-2"]
SINGLE_USE = "single-use"
PAUSE = 0.2


def report(name: str, outcome: str) -> None:
    os.write(1, f"{time.monotonic()} {name} {' '.join(outcome.split())}\n".encode())
    time.sleep(PAUSE)


def write(name: str) -> None:
    while True:
        writes: Iterable[int] = range(1) if name == SINGLE_USE else itertools.count()
        try:
            with psycopg.connect(URL, autocommit=True) as connection:
                for _ in writes:
                    [(server,)] = connection.execute(INSERT).fetchall()
                    report(name, server)
        except psycopg.Error as error:
            report(name, f"error: {error}")


if __name__ == "__main__":
    for name in *POOL, SINGLE_USE:
        threading.Thread(target=write, args=[name]).start()
