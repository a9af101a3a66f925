#!/usr/bin/env python3
"""echo_load.py PORT FILE: calls an echo server on loopback over one lasting connection and many new ones, for five
minutes at most. Creates FILE after the first round, and ends with 0 once that is removed. Any failure ends it with an
error."""

import socket
import sys
import time
from pathlib import Path


def connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=30)


def echo(connection: socket.socket, number: int) -> None:
    sent = f"{number}\n".encode()
    connection.sendall(sent)
    received = connection.recv(len(sent), socket.MSG_WAITALL)
    if received != sent:
        sys.exit(f"round {number} got {received!r}")


def main() -> None:
    port = int(sys.argv[1])
    running = Path(sys.argv[2])
    deadline = time.monotonic() + 300
    rounds = 0
    with connect(port) as lasting:
        while rounds == 0 or running.exists():
            if time.monotonic() > deadline:
                sys.exit(f"nobody has removed {running}")
            echo(lasting, rounds)
            with connect(port) as new:
                echo(new, rounds)
            if rounds == 0:
                running.touch()
            rounds += 1
            time.sleep(0.05)
    print(f"{rounds} rounds without a failure")


if __name__ == "__main__":
    main()
