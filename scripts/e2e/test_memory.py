"""A node with the threads of a large host stays within its documented size."""

import asyncio
import resource
import socket
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import grpc
import pytest

from harness.process import TIMEOUT, free_ports, wait_for

from .support.mesh import Mesh
from .support.server import serve_grpc

MIB = 1 << 20
BUDGET = 64 * MIB
THREADS = 8
STREAMS = 300
TRIMMED_WITHIN = 15  # seconds
CHUNK = bytes(1 << 16)
ENDLESS = b"content-length: 1000000000\r\n\r\n"
KEEP_ALIVE = b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n"
# Without probes, grpcio keeps its windows small, so the data waits in the nodes.
OPTIONS = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]


def memory(node, field):
    return 1024 * int(Path(f"/proc/{node.pid}/status").read_text().partition(f"{field}:")[2].split()[0])


def is_full(node):
    """The node holds half of its budget, or as much as the windows of its streams let in."""
    buffered = node.metric("p2p_buffered_bytes")
    windows = STREAMS * node.metric("p2p_stream_window_limit_bytes")
    if buffered > min(BUDGET / 2, windows):
        return True
    if buffered < BUDGET / 4:
        return False
    # Streams can stall with windows below the limit, and then no further byte arrives.
    time.sleep(0.5)
    return node.metric("p2p_buffered_bytes") == buffered


def is_empty(node):
    return node.metric("p2p_buffered_bytes") < MIB


class Grpc:
    """Streams of which one side writes without end, and the other reads nothing."""

    def __init__(self, is_upload):
        self.is_upload = is_upload

    async def serve(self, port):
        async def respond(_requests, context):
            while not self.is_upload:
                await context.write(CHUNK)
            await asyncio.Future()

        methods = {"Move": grpc.stream_stream_rpc_method_handler(respond)}
        handler = grpc.method_handlers_generic_handler("shop.Files", methods)
        self.server = grpc.aio.server(handlers=[handler], options=OPTIONS)
        self.server.add_insecure_port(f"127.0.0.1:{port}")
        await self.server.start()

    async def stall(self, port):
        async def call(channel):
            stream = channel.stream_stream("/shop.Files/Move")()
            await stream.write(b"")
            while self.is_upload:
                await stream.write(CHUNK)
            raise AssertionError(await stream.details())

        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", OPTIONS) as channel:
            await asyncio.gather(*(call(channel) for _ in range(STREAMS)))

    async def stop(self):
        await self.server.stop(None)


class Sockets:
    """The same over HTTP/1.1, which also serves as the bytes of a TCP service."""

    def __init__(self, is_upload, streams=STREAMS):
        self.is_upload = is_upload
        self.streams = streams
        self.writers = []
        self.chunks = 0

    async def has_stalled(self, streams):
        """Both ends of `streams` streams are connected, and nothing is written for three seconds."""
        chunks = self.chunks
        await asyncio.sleep(3)
        return len(self.writers) == 2 * streams and self.chunks == chunks

    async def converse(self, writer, head, writes):
        self.writers.append(writer)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, len(CHUNK))
        writer.write(head)
        while writes:
            writer.write(CHUNK)
            await writer.drain()
            self.chunks += 1
        await writer.wait_closed()

    def small_socket(self):
        """The kernel sizes a sender's buffer by the segment, and would take megabytes on loopback."""
        connection = socket.socket()
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        return connection

    async def serve(self, port):
        async def respond(reader, writer):
            with suppress(OSError, EOFError):
                await reader.readuntil(b"\r\n\r\n")
                head = b"" if self.is_upload else b"HTTP/1.1 200 OK\r\n" + ENDLESS
                await self.converse(writer, head, not self.is_upload)

        listener = self.small_socket()
        listener.bind(("127.0.0.1", port))
        self.server = await asyncio.start_server(respond, sock=listener, backlog=self.streams)

    async def stall(self, port):
        async def request():
            client = self.small_socket()
            client.connect(("127.0.0.1", port))
            _reader, writer = await asyncio.open_connection(sock=client)
            head = b"PUT / HTTP/1.1\r\nhost: localhost\r\n" + (ENDLESS if self.is_upload else b"\r\n")
            await self.converse(writer, head, self.is_upload)

        try:
            await asyncio.gather(*(request() for _ in range(self.streams)))
        finally:
            while self.writers:
                self.writers.pop().transport.abort()

    async def stop(self):
        self.server.close()


def start_nodes(cluster, protocol, upstream, port, other_listeners=()):
    """Returns the entry node and the provider, once calls at `port` reach `upstream`."""
    name = "shop.Files" if protocol == "grpc" else "files"
    url = f"{'tcp' if protocol == 'tcp' else 'http'}://127.0.0.1:{upstream}"
    service = {"name": name, "upstream": url, "protocol": protocol, "health": "none"}
    listener = {"listen": port} | ({} if protocol == "grpc" else {"service": name, "protocol": protocol})
    mesh = Mesh(cluster)
    entry = mesh.start("entry", {"listeners": [listener | {"workload": "app"}, *other_listeners]})
    provider = mesh.start("provider", {"services": [service]})
    mesh.await_state("entry", name)
    cluster.apply('workloads: {app: {nodes: [entry]}}\naccess: [{methods: ["*"], allow: ["workload:app"]}]')
    return entry, provider


SLOW = [("grpc", "upload"), ("http", "download"), ("http", "upload"), ("tcp", "download"), ("tcp", "upload")]


@pytest.mark.parametrize(
    ("protocol", "direction"), [("grpc", "download"), *(pytest.param(*case, marks=pytest.mark.heavy) for case in SLOW)]
)
def test_the_memory_of_slow_readers_is_returned(new_cluster, stack, protocol, direction):
    upstream, port, idle = free_ports(3)
    cluster = new_cluster("entry", "provider", call_threads=THREADS, buffer_max_bytes=BUDGET, rate_limit_enabled=False)
    programs = (Grpc if protocol == "grpc" else Sockets)(direction == "upload")
    nodes = []

    async def await_nodes(how_many, condition):
        await asyncio.to_thread(wait_for, lambda: how_many(map(condition, nodes)), condition.__name__, 2 * TIMEOUT, 0.5)

    async def stall_on_each_thread():
        for _ in range(THREADS):
            clients = asyncio.create_task(programs.stall(port))
            await await_nodes(any, is_full)
            assert not (await asyncio.wait([clients], timeout=1))[0], clients.exception()
            clients.cancel()
            await await_nodes(all, is_empty)
            # A new connection goes to the thread that has the fewest.
            stack.enter_context(socket.create_connection(("127.0.0.1", idle))).sendall(KEEP_ALIVE)

    async def load():
        await programs.serve(upstream)
        try:
            nodes.extend(await asyncio.to_thread(start_nodes, cluster, protocol, upstream, port, [{"listen": idle}]))
            await stall_on_each_thread()
        finally:
            # A grpcio server that outlives its event loop blocks the garbage collector in a later test.
            await programs.stop()

    asyncio.run(load())
    peaks = [(memory(node, "VmHWM") - memory(node, "RssFile")) // MIB for node in nodes]
    wait_for(lambda: all(memory(node, "RssAnon") < 48 * MIB for node in nodes), "the heaps shrink", TRIMMED_WITHIN)
    print(f"heaps: {peaks} MiB at the peak, then {[memory(node, 'RssAnon') // MIB for node in nodes]}")
    assert max(peaks) * MIB <= 2 * BUDGET


# The HTTP library's own buffer would add about 40 KB to each stream, and exceed these limits.
@pytest.mark.heavy
@pytest.mark.parametrize(("direction", "limit"), [("download", 44 * 1024), ("upload", 64 * 1024)])
def test_a_stalled_http_body_takes_little_beyond_the_budget(new_cluster, direction, limit):
    streams = 500
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    upstream, port = free_ports(2)
    cluster = new_cluster("entry", "provider", buffer_max_bytes=BUDGET // 4, rate_limit_enabled=False)
    programs = Sockets(direction == "upload", streams)
    batches = []

    async def stall_a_batch():
        batches.append(asyncio.create_task(programs.stall(port)))
        async with asyncio.timeout(2 * TIMEOUT):
            while not await programs.has_stalled(len(batches) * streams):
                assert not batches[-1].done(), batches[-1].exception()
        # Freed buffers stay resident until the node's next trim, which no metric reports.
        await asyncio.sleep(TRIMMED_WITHIN)

    def beyond_budget(node):
        return memory(node, "RssAnon") - node.metric("p2p_buffered_bytes")

    async def measure():
        await programs.serve(upstream)
        entry, provider = await asyncio.to_thread(start_nodes, cluster, "http", upstream, port)
        writer = provider if programs.is_upload else entry
        # The first batch finds the budget empty, so the size of its reads and windows depends on the host's load.
        await stall_a_batch()
        for name, node in (("entry", entry), ("provider", provider)):
            print(f"KB for each of the first streams, at the {name}: {beyond_budget(node) / streams / 1000:.0f}")
        before = beyond_budget(writer)
        await stall_a_batch()
        growth = beyond_budget(writer) - before
        for batch in batches:
            batch.cancel()
        await asyncio.wait(batches)
        await programs.stop()
        return growth / streams

    size = asyncio.run(measure())
    print(f"KB for each further stream, at the node that writes to its reader: {size / 1000:.0f}")
    assert size < limit


def test_an_idle_node_reserves_little_memory(new_cluster):
    """`ulimit -d` and `ulimit -v` count what is reserved, even if it is never used."""
    node = new_cluster("node", call_threads=THREADS).start("node")
    wait_for(node.ready, "it is ready")
    assert memory(node, "VmData") < 256 * MIB


@pytest.mark.smoke
def test_the_memory_of_large_messages_is_returned(new_cluster, stack):
    [port] = free_ports(1)
    upstream = serve_grpc(stack, {"shop.Files/Put": lambda message, _context: message})
    cluster = new_cluster("node", call_threads=THREADS)
    service = {"name": "shop.Files", "upstream": f"http://127.0.0.1:{upstream}", "health": "tcp", "reflection": False}
    listener = {"listen": port, "workload": "app"}
    mesh = Mesh(cluster)
    node = mesh.start("node", {"services": [service], "listeners": [listener]})
    mesh.await_state("node", "shop.Files")
    cluster.apply('workloads: {app: {nodes: [node]}}\naccess: [{methods: ["*"], allow: ["workload:app"]}]')

    # Connect's messages are buffered whole, and each connection has a thread of its own.
    message = bytes(3_900_000)
    clients = [stack.enter_context(closing(HTTPConnection("127.0.0.1", port))) for _ in range(THREADS)]
    for client in clients * 4:
        client.request("POST", "/shop.Files/Put", message, {"content-type": "application/proto"})
        assert client.getresponse().read() == message
    wait_for(lambda: memory(node, "RssAnon") < 48 * MIB, "the heap shrinks", 15)
