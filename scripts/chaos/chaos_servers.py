"""The servers of chaos.py: `grpc`, `http503` or `relay`. A request is the text "ID SECONDS PADDING"."""

import asyncio
import contextlib
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

import grpc
import h2.config
import h2.connection
import h2.events
import h2.exceptions
from google.protobuf import descriptor_pool
from grpc_health.v1 import health, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from testbed import NODE_PORT, RELAY_PORT, SERVICE, SERVICE_PORT, WORKERS, descriptors

ONE_WAY_DELAY = 0.15


def serve_grpc(name: str) -> None:
    """A stock grpcio server. Get is free of side effects, Put is not. Each execution prints its id."""

    def execute(request: bytes, _context: object) -> bytes:
        call_id, seconds, _ = request.decode().split(" ", 2)
        print(f"executed {call_id}\n", end="", flush=True)
        time.sleep(float(seconds))
        return name.encode()

    descriptor_pool.Default().AddSerializedFile(descriptors().file[0].SerializeToString())
    handlers = dict.fromkeys(("Get", "Put"), grpc.unary_unary_rpc_method_handler(execute))
    server = grpc.server(ThreadPoolExecutor(WORKERS), [grpc.method_handlers_generic_handler(SERVICE, handlers)])
    health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
    reflection.enable_server_reflection([SERVICE], server)
    server.add_insecure_port(f"0.0.0.0:{SERVICE_PORT}")
    server.start()
    server.wait_for_termination()


async def http503(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Passes health checks and fails calls, like a proxy that has lost its backend."""
    connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    connection.initiate_connection()
    while data := await reader.read(1 << 16):
        for event in connection.receive_data(data):
            if isinstance(event, h2.events.DataReceived):
                connection.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, h2.events.RequestReceived):
                unimplemented = [(":status", "200"), ("content-type", "application/grpc"), ("grpc-status", "12")]
                headers = unimplemented if b"Health" in dict(event.headers)[b":path"] else [(":status", "503")]
                with contextlib.suppress(h2.exceptions.ProtocolError):
                    connection.send_headers(event.stream_id, headers, end_stream=True)
        writer.write(connection.data_to_send())


async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Delays the traffic of the node on this host. Not every kernel has netem."""

    async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        while data := await source.read(1 << 16):
            asyncio.get_running_loop().call_later(ONE_WAY_DELAY, sink.write, data)
        await asyncio.sleep(ONE_WAY_DELAY)
        sink.close()

    node_reader, node_writer = await asyncio.open_connection("127.0.0.1", NODE_PORT)
    await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer))


async def listen(handler: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]], port: int) -> None:
    await (await asyncio.start_server(handler, "0.0.0.0", port)).serve_forever()


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["grpc", name]:
            serve_grpc(name)
        case ["http503", _]:
            asyncio.run(listen(http503, SERVICE_PORT))
        case ["relay", _]:
            asyncio.run(listen(relay, RELAY_PORT))
