"""redis_load.py PORT: keeps Redis half busy until the file `stop` exists, with a new connection for each request.

Prints how many requests were served, and how many failed.
"""

import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# How long each request blocks the server.
SECONDS = 0.02


def is_served() -> bool:
    try:
        with socket.create_connection(("127.0.0.1", int(sys.argv[1])), 60) as connection:
            connection.sendall(f"DEBUG SLEEP {SECONDS}\r\n".encode())
            return connection.recv(64) == b"+OK\r\n"
    except OSError:
        return False


with ThreadPoolExecutor(900) as pool:
    requests = []
    while not Path("stop").exists():
        requests.append(pool.submit(is_served))
        time.sleep(2 * SECONDS)
served = sum(request.result() for request in requests)
print(f"{served} served, {len(requests) - served} failed")
