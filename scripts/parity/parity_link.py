"""A network link on loopback: TCP forwarders with a round trip that can change, and stalls."""

import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress

# Per connection and direction. Beyond it, the sender feels TCP backpressure. Allows 320 MiB/s at a 100 ms round trip.
BUFFER_BYTES = 16 << 20


def spawn(work: Callable[..., object], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=arguments, daemon=True)
    thread.start()
    return thread


class Link:
    def __init__(self) -> None:
        self.round_trip = 0.0
        self.stalled_until = 0.0

    def stall(self, seconds: float) -> None:
        """Holds back all bytes, starting now, and then delivers them at once."""
        self.stalled_until = time.monotonic() + seconds

    def forward(self, port: int) -> str:
        """Returns an endpoint that leads over this link to `port`."""
        listener = socket.create_server(("127.0.0.1", 0))
        spawn(self.accept, listener, port)
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def accept(self, listener: socket.socket, port: int) -> None:
        while True:
            spawn(self.connect, listener.accept()[0], port)

    def connect(self, near: socket.socket, port: int) -> None:
        with suppress(OSError), near, socket.create_connection(("127.0.0.1", port)) as far:
            for end in near, far:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            pipes = Pipe(self, near, far), Pipe(self, far, near)
            for thread in [spawn(work) for pipe in pipes for work in (pipe.receive, pipe.deliver)]:
                thread.join()


class Pipe:
    """One direction of a connection. An empty chunk marks its end."""

    def __init__(self, link: Link, source: socket.socket, sink: socket.socket) -> None:
        self.link, self.source, self.sink = link, source, sink
        self.chunks: deque[tuple[float, bytes]] = deque()
        self.buffered = 0
        self.changed = threading.Condition()

    def receive(self) -> None:
        while True:
            chunk = b""
            with suppress(OSError):
                chunk = self.source.recv(1 << 20)
            with self.changed:
                self.chunks.append((time.monotonic() + self.link.round_trip / 2, chunk))
                self.buffered += len(chunk)
                self.changed.notify()
                if not chunk:
                    return
                self.changed.wait_for(lambda: self.buffered < BUFFER_BYTES)

    def deliver(self) -> None:
        while True:
            with self.changed:
                self.changed.wait_for(lambda: self.chunks)
            while (delay := max(self.chunks[0][0], self.link.stalled_until) - time.monotonic()) > 0:
                time.sleep(delay)
            due = []
            with self.changed:
                while self.chunks and self.chunks[0][0] <= time.monotonic():
                    due.append(self.chunks.popleft()[1])
                self.buffered -= sum(map(len, due))
                self.changed.notify()
            # If the sink is gone, the opposite pipe notifies the source.
            with suppress(OSError):
                self.sink.sendall(b"".join(due))
            if not due[-1]:
                with suppress(OSError):
                    self.sink.shutdown(socket.SHUT_WR)
                return
