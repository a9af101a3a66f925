#!/usr/bin/env python3
"""Measures round trips beside a download on a slow line: over plain TCP, through two nodes, and through a relay.

The line has 10 Mbit/s each way, a round trip of 20 ms, and a buffer of 50 ms. It is a TUN device in a network namespace
of its own. Relayed, both nodes are behind it, so each byte crosses it twice. An upload then joins the download, on the
same connection, and the last column has the lowest rate of each direction within any 4 s.
"""

import argparse
import fcntl
import os
import socket
import socketserver
import statistics
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from queue import SimpleQueue

from harness import namespaces
from harness.nodes import Cluster, binaries
from harness.process import PORTS, TIMEOUT, Trouble, free_ports, main_with, run, wait_for

BYTES_PER_SECOND = 1_250_000
DELAY = 0.01
BUFFER = 0.05
# This host, as seen across the line.
FAR = "10.9.0.2"
SESSIONS = 10
BOTH_WAYS_SECONDS = 30
# The seconds over which a rate is taken.
SPAN = 4
TUNSETIFF = 0x400454CA
TUN_WITHOUT_HEADER = 0x1001
POLICY = """workloads: {app: {nodes: [entry]}}
access: [{methods: ["db/*"], allow: ["workload:app"]}]
providers: [{services: [db], nodes: [hub, provider]}]
"""


class Direction:
    def __init__(self, device: int) -> None:
        self.free_at = 0.0
        self.packets: SimpleQueue[tuple[float, bytes]] = SimpleQueue()
        threading.Thread(target=self.deliver, args=[device], daemon=True).start()

    def send(self, packet: bytes) -> None:
        now = time.monotonic()
        if self.free_at < now + BUFFER:
            self.free_at = max(self.free_at, now) + len(packet) / BYTES_PER_SECOND
            self.packets.put((self.free_at + DELAY, packet))

    def deliver(self, device: int) -> None:
        while True:
            due, packet = self.packets.get()
            time.sleep(max(0, due - time.monotonic()))
            os.write(device, packet)


def start_line() -> None:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"line", TUN_WITHOUT_HEADER))
    run("ip", "address", "add", "10.9.0.1/24", "dev", "line")
    run("ip", "link", "set", "line", "up")
    directions = [Direction(device), Direction(device)]

    def reflect() -> None:
        while packet := os.read(device, 2048):
            is_from_server = int.from_bytes(packet[20:22]) in PORTS
            # Swapped addresses leave the checksums as they are.
            directions[is_from_server].send(packet[:12] + packet[16:20] + packet[12:16] + packet[20:])

    threading.Thread(target=reflect, daemon=True).start()


class Server(socketserver.BaseRequestHandler):
    """Echoes bytes. After a `d`, it sends without end, and counts what arrives."""

    uploaded = 0

    def handle(self) -> None:
        with suppress(OSError):
            while (request := self.request.recv(1)) not in (b"", b"d"):
                self.request.sendall(request)
            threading.Thread(target=send_forever, args=[self.request], daemon=True).start()
            while data := self.request.recv(1 << 20):
                Server.uploaded += len(data)


def send_forever(connection: socket.socket) -> None:
    with suppress(OSError):
        while True:
            connection.sendall(bytes(65536))


def round_trip(session: socket.socket) -> float:
    start = time.monotonic()
    session.sendall(b"p")
    if session.recv(1) != b"p":
        raise Trouble("a session was closed")
    return time.monotonic() - start


def download(connection: socket.socket, seconds: float) -> float:
    """Returns the rate in Mbit/s."""
    end = time.monotonic() + seconds
    total = 0
    while time.monotonic() < end:
        total += len(connection.recv(1 << 20))
    return total * 8e-6 / seconds


def both_ways(connection: socket.socket) -> tuple[float, float]:
    """Adds an upload to the download. Returns the lowest rate of each in Mbit/s."""
    downloaded = 0

    def keep_downloading() -> None:
        nonlocal downloaded
        with suppress(OSError):
            while data := connection.recv(1 << 20):
                downloaded += len(data)

    threading.Thread(target=keep_downloading, daemon=True).start()
    threading.Thread(target=send_forever, args=[connection], daemon=True).start()
    samples = []
    for _ in range(BOTH_WAYS_SECONDS + 1):
        samples.append((time.monotonic(), downloaded, Server.uploaded))
        time.sleep(1)
    connection.shutdown(socket.SHUT_RDWR)
    spans = list(zip(samples, samples[SPAN:], strict=False))
    down, up = (min((last[way] - first[way]) * 8e-6 / (last[0] - first[0]) for first, last in spans) for way in (1, 2))
    return down, up


def measure(name: str, address: tuple[str, int]) -> None:
    with ExitStack() as stack, ThreadPoolExecutor(SESSIONS + 1) as pool:
        *sessions, bulk = (stack.enter_context(socket.create_connection(address, TIMEOUT)) for _ in range(SESSIONS + 1))
        bulk.sendall(b"d")
        download(bulk, 30)
        rate = pool.submit(download, bulk, 10)
        slowest = []
        while not rate.done():
            slowest.append(max(pool.map(round_trip, sessions)))
        down, up = both_ways(bulk)
        round_trips = f"{statistics.median(slowest):.2f} | {max(slowest):.2f}"
        print(f"| {name} | {round_trips} | {rate.result():.1f} | {down:.1f}, {up:.1f} |", flush=True)


def through_nodes(folder: Path, server: int, is_relayed: bool) -> None:
    port, listener = free_ports(2)
    services = {"services": [{"name": "db", "upstream": f"tcp://127.0.0.1:{server}"}]}
    public = {"bind_address": "0.0.0.0", "advertise_addresses": [f"{FAR}:{port}"]}
    office = {"outbound_only": True, "advertise_addresses": [], "coordinator_addresses": [f"{FAR}:{port}"]}
    with Cluster(folder, ["hub", "entry", "provider"], {"rate_limit_default_requests": 0}) as cluster:
        hub = cluster.start("hub", port=port, settings=public if is_relayed else public | services).await_ready()
        listeners = {"listeners": [{"listen": listener, "service": "db", "workload": "app"}]}
        cluster.start("entry", settings=office | listeners)
        if is_relayed:
            cluster.start("provider", settings=office | services)
        wait_for(lambda: list(hub.states().values()).count("alive") == 2 + is_relayed, "all meet", interval=0.5)
        cluster.apply(POLICY)

        def serves() -> bool:
            with suppress(OSError), socket.create_connection(("127.0.0.1", listener), TIMEOUT) as session:
                return round_trip(session) > 0
            return False

        wait_for(serves, "the service is reached", interval=0.5)
        measure("relayed" if is_relayed else "two nodes", ("127.0.0.1", listener))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binaries", type=Path, metavar="DIR", help="default: build them in the release profile")
    parser.add_argument("--no-build", action="store_true")
    arguments = parser.parse_args()
    folder = Path(arguments.binaries or binaries(not arguments.no_build)).resolve()
    if not namespaces.enter():
        raise Trouble("it needs a network namespace")
    start_line()
    port = free_ports(1)[0]
    socketserver.ThreadingTCPServer.daemon_threads = True
    socketserver.ThreadingTCPServer.request_queue_size = socket.SOMAXCONN
    threading.Thread(target=socketserver.ThreadingTCPServer(("", port), Server).serve_forever, daemon=True).start()
    print("| way | median, s | maximum, s | download, Mbit/s | both ways: down, up |\n|---|---|---|---|---|")
    measure("plain TCP", (FAR, port))
    for is_relayed in False, True:
        through_nodes(folder, port, is_relayed)


if __name__ == "__main__":
    main_with(main)
