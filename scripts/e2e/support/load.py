"""Requests that run beside a restart."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def load(requests, interval=0.05):
    """Repeats each request from before the block until after it. All must succeed."""
    done = threading.Event()

    def repeat(request):
        is_last = False
        while not is_last:
            is_last = done.is_set()
            assert request() == (200, b"")
            time.sleep(interval)

    with ThreadPoolExecutor(len(requests)) as pool:
        clients = []
        for request in requests:
            clients.append(pool.submit(repeat, request))
            time.sleep(0.15)
        try:
            yield
        finally:
            done.set()
    for client in clients:
        client.result()
