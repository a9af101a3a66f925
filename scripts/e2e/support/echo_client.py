"""Clients of an echo server, also in other network namespaces."""

import ctypes
import socket
from contextlib import contextmanager, suppress


@contextmanager
def inside(machine):
    """Sockets that this thread creates meanwhile belong to that machine."""
    setns = ctypes.CDLL(None).setns
    with open("/proc/thread-self/ns/net") as home, open(f"/run/netns/{machine}" if machine else home.name) as there:
        assert setns(there.fileno(), 0) == 0
        try:
            yield
        finally:
            setns(home.fileno(), 0)


def connect(machine, address, port):
    with inside(machine):
        return socket.create_connection((address, port), 10)


def echoes(connection):
    with suppress(OSError):
        connection.sendall(b"ping")
        return connection.recv(4) == b"ping"
    return False


def serves(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as connection:
        return echoes(connection)
    return False
