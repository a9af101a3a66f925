"""A link with a round trip of 20 ms, over which nodes use large windows."""

import queue
import socket
import threading
import time
from contextlib import ExitStack, suppress

from .server import serve_tcp

ONE_WAY = 0.01


def copy_with_delay(source: socket.socket, sink: socket.socket) -> None:
    in_flight: queue.SimpleQueue[tuple[float, bytes] | None] = queue.SimpleQueue()

    def deliver() -> None:
        with suppress(OSError):
            while sent := in_flight.get():
                due, data = sent
                time.sleep(max(due - time.monotonic(), 0))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    delivery = threading.Thread(target=deliver, daemon=True)
    delivery.start()
    with suppress(OSError):
        while data := source.recv(1 << 20):
            in_flight.put((time.monotonic() + ONE_WAY, data))
    in_flight.put(None)
    delivery.join()


def long_link_to(stack: ExitStack, port: int) -> int:
    """Returns a port that leads to `port`."""

    def forward(near: socket.socket) -> None:
        with socket.create_connection(("127.0.0.1", port)) as far:
            for end in near, far:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=copy_with_delay, args=(far, near), daemon=True).start()
            copy_with_delay(near, far)

    return serve_tcp(stack, forward)
