"""Clients that write a line and close at once, and a server that prints those lines.

Usage: short_lived.py serve PORT [ADDRESS] | send HOST PORT COUNT TEXT | keep-sending HOST PORT TEXT
"""

import os
import signal
import socket
import sys
import threading

# The pause between two clients of keep-sending, in seconds.
INTERVAL = 0.005


def serve(port: int, address: str = "127.0.0.1") -> None:
    listener = socket.create_server((address, port), backlog=4096)
    print("ready", flush=True)
    while True:
        with listener.accept()[0] as connection:
            # A health check sends nothing, and may end with a reset.
            connection.settimeout(5)
            try:
                os.write(1, connection.recv(100))
            except OSError:
                continue


def send(host: str, port: int, count: int, text: str) -> None:
    for _ in range(count):
        with socket.create_connection((host, port)) as connection:
            connection.sendall(f"{text}\n".encode())


def keep_sending(host: str, port: int, text: str) -> None:
    """Sends until SIGTERM, and then prints the number of lines. A failed connection ends it without that number."""
    is_stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: is_stopped.set())
    print("ready", flush=True)
    count = 0
    while not is_stopped.wait(INTERVAL):
        with socket.create_connection((host, port)) as connection:
            connection.sendall(f"{text}\n".encode())
            # Waiting for the server's close keeps the load within what a busy machine can carry.
            connection.recv(1)
        count += 1
    print(f"sent {count}")


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(int(sys.argv[2]), *sys.argv[3:])
    elif sys.argv[1] == "keep-sending":
        keep_sending(sys.argv[2], int(sys.argv[3]), sys.argv[4])
    else:
        send(sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), sys.argv[5])
