"""Seeded conversations over one TCP connection, and what both ends observe of them."""

import random
import select
import socket
import struct
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

SIZES = [1, 5, 1000, 16_384, 65_531, 65_536, 400_000, 2_000_000]
DATA = memoryview(random.Random(0).randbytes(max(SIZES)))
TIMEOUT = 90
OUTAGE = 15
# Longer than a node waits for a silent host.
LONG_DELAY = 42


@dataclass
class End:
    socket: socket.socket
    # Drops all packets of this socket for some seconds.
    cut: Callable[[int], None]

    def write(self, size: int) -> None:
        self.socket.sendall(DATA[:size])

    def read(self, size: int = len(DATA) + 1) -> tuple[int, str]:
        """Returns the number of intact bytes, up to `size`, and what followed them."""
        count = 0
        try:
            while count < size:
                data = self.socket.recv(min(size - count, 65_536))
                if not data or data != DATA[count : count + len(data)].tobytes():
                    return count, "corrupt" if data else "end"
                count += len(data)
        except OSError as error:
            return count, "error" if error.errno else "hangs"
        return count, "open"

    def reset(self) -> None:
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()

    def fails(self) -> bool:
        """Waits for an error, with the keepalive that a direct connection needs for that."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in (socket.TCP_KEEPIDLE, 1), (socket.TCP_KEEPINTVL, 1), (socket.TCP_USER_TIMEOUT, 5000):
            self.socket.setsockopt(socket.IPPROTO_TCP, option, value)
        poll = select.poll()
        poll.register(self.socket, select.POLLERR)
        return bool(poll.poll(TIMEOUT * 1000))


def transfer(sender: End, receiver: End, size: int, delay: float = 0, then: Callable[[], None] | None = None) -> object:
    """The receiver pauses first. With `then`, which the sender does last, it reads to the end."""

    def send() -> None:
        sender.write(size)
        if then:
            then()

    with ThreadPoolExecutor(1) as pool:
        sent = pool.submit(send)
        time.sleep(delay)
        return receiver.read(size + bool(then)), repr(sent.exception())


def half_close(one: End, other: End, rng: random.Random) -> object:
    return transfer(one, other, rng.choice(SIZES), then=lambda: one.socket.shutdown(socket.SHUT_WR))


def late_response(one: End, other: End, rng: random.Random) -> object:
    request = half_close(one, other, rng)
    time.sleep(rng.choice([0, 1, LONG_DELAY]))
    return request, transfer(other, one, rng.choice(SIZES), then=other.socket.close)


def close_before_read(one: End, other: End, rng: random.Random) -> object:
    return transfer(one, other, rng.choice(SIZES[-3:]), LONG_DELAY, one.socket.close)


def leak(one: End, other: End, rng: random.Random) -> object:
    return transfer(one, other, rng.choice(SIZES), then=one.socket.close), other.fails()


def reset(one: End, other: End, rng: random.Random) -> object:
    observed = rng.random() < 0.5 and half_close(other, one, rng)
    one.reset()
    return observed, other.read()


def reset_after_message(one: End, other: End, rng: random.Random) -> object:
    return transfer(one, other, rng.choice(SIZES[:3]), then=one.reset)


def reset_within_transfer(one: End, other: End, rng: random.Random) -> object:
    """How much arrives is a race on either path."""
    one.socket.settimeout(rng.uniform(0.1, 1))
    with suppress(TimeoutError):
        one.write(len(DATA))
    one.reset()
    return other.read()[1]


def outage(one: End, other: End, rng: random.Random) -> object:
    time.sleep(rng.uniform(0, 5))
    rng.choice([one, other]).cut(OUTAGE)
    time.sleep(rng.choice([0, 2, OUTAGE]))
    return transfer(one, other, rng.choice(SIZES)), transfer(other, one, 1, then=other.socket.close)


def vanish(one: End, other: End, rng: random.Random) -> object:
    observed = rng.random() < 0.5 and half_close(one, other, rng)
    one.cut(2 * TIMEOUT)
    return observed, other.fails()


def vanish_before_write(one: End, other: End, rng: random.Random) -> object:
    one.cut(2 * TIMEOUT)
    time.sleep(rng.choice([0, 20]))
    other.write(rng.choice(SIZES[:4]))
    return other.fails(), other.read()


ENDINGS = [late_response, close_before_read, leak, reset, reset_after_message, reset_within_transfer]
ENDINGS += [outage, vanish, vanish_before_write]


class Scenario:
    """Exchanges in both directions, and then an ending that the client or the server begins."""

    def __init__(self, seed: int, client: End, server: End) -> None:
        self.rng = random.Random(seed)
        self.ending = ENDINGS[seed // 2 % len(ENDINGS)]
        self.ends = (server, client) if seed % 2 else (client, server)
        self.theme = f"{self.ending.__name__} by the {'server' if seed % 2 else 'client'}"
        self.observed: list[object] = []
        self.seconds = 0.0

    def exchange(self) -> None:
        one, other = self.ends
        with ThreadPoolExecutor(1) as pool:
            for _ in range(self.rng.randint(1, 3)):
                back = pool.submit(transfer, other, one, self.rng.choice(SIZES), self.rng.choice([0, 0.5]))
                self.observed += [
                    transfer(one, other, self.rng.choice(SIZES), self.rng.choice([0, 0.5])),
                    back.result(),
                ]

    def end(self) -> None:
        began = time.monotonic()
        try:
            self.observed.append(self.ending(*self.ends, self.rng))
        except OSError as error:
            self.observed.append(repr(error))
        self.seconds = time.monotonic() - began
