"""Both ends of one grpcio call, which follow a plan and record what they see. Messages are plain bytes."""

import itertools
import random
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar
from weakref import WeakValueDictionary

import grpc

KINDS = {"Get": "unary_unary", "Watch": "unary_stream", "Upload": "stream_unary", "Chat": "stream_stream"}
# Messages are slices of this, so that each differs from its neighbours. Gzip halves it.
CONTENT = random.Random(0).randbytes(2 << 20).hex().encode()
Metadata = tuple[tuple[str, str | bytes], ...]


@dataclass(frozen=True)
class Plan:
    method: str = "Get"
    # Count and size of the messages.
    requests: tuple[int, int] = (1, 2)
    responses: tuple[int, int] = (1, 2)
    # Additional bytes in the first message to the paused reader.
    preamble: int = 0
    # Seconds after each message.
    send_delay: float = 0
    client_read_delay: float = 0
    server_read_delay: float = 0
    # The end, "client" or "server", that reads nothing until the call is resumed.
    paused: str = ""
    # The server sends its messages before it reads any.
    responds_first: bool = False
    # The server responds after this many requests, without waiting for their end.
    responds_after: int | None = None
    code: str = "OK"
    # How the client ends the call, which the server then never does: "deadline", or a point of cancellation.
    interrupt: str = ""
    timeout: float | None = 3600
    # Size of the binary values in the metadata; 0 for no metadata.
    metadata_bytes: int = 0
    gzip: bool = False

    def metadata(self, key: str) -> Metadata:
        binary = random.Random(key).randbytes(self.metadata_bytes)
        return ((key, "b, c"), (key, "a"), (f"{key}-empty", ""), (f"{key}-bin", binary)) if binary else ()


class Flow:
    """The messages of one direction."""

    def __init__(self, offset: int, count: int, size: int, preamble: int) -> None:
        self.offset, self.count, self.size, self.preamble = offset, count, size, preamble
        self.sent = self.received = self.damaged = 0
        # If given, the sender waits for it before the next message.
        self.halted_until: threading.Event | None = None

    def message(self, index: int) -> bytes:
        start = (self.offset + index * 7) % (1 << 20)
        return CONTENT[start : start + self.size + (0 if index else self.preamble)]

    def send(self, delay: float) -> Iterator[bytes]:
        while self.sent < self.count:
            if self.halted_until:
                self.halted_until.wait()
            self.sent += 1
            yield self.message(self.sent - 1)
            if delay:
                time.sleep(delay)

    def receive(self, messages: Iterator[bytes], delay: float) -> None:
        # A failure shows in the status.
        with suppress(grpc.RpcError, grpc.FutureCancelledError):
            for message in messages:
                self.damaged += message != self.message(self.received)
                self.received += 1
                if delay:
                    time.sleep(delay)


class Call:
    """Starts the call. The server runs in this process, and finds it by the ID in the metadata."""

    ids = itertools.count()
    by_id: ClassVar[WeakValueDictionary[str, "Call"]] = WeakValueDictionary()

    def __init__(self, channel: Any, service: str, credentials: Metadata, plan: Plan) -> None:
        number = next(self.ids)
        self.by_id[str(number)], self.plan, self.kind = self, plan, KINDS[plan.method]
        self.requests = Flow(number * 1009, *plan.requests, plan.preamble if plan.paused == "server" else 0)
        self.responses = Flow(number * 2003, *plan.responses, plan.preamble if plan.paused == "client" else 0)
        self.resumed, self.ended_at_server = threading.Event(), threading.Event()
        # The request's metadata and the remaining time, for each execution.
        self.executions: list[tuple[Metadata, float]] = []
        self.compression = grpc.Compression.Gzip if plan.gzip else None

        method, requests = getattr(channel, self.kind)(f"/{service}/{plan.method}"), self.requests.send(plan.send_delay)
        self.rpc = (method if self.kind.endswith("stream") else method.future)(
            requests if self.kind.startswith("stream") else next(requests),
            timeout=plan.timeout,
            metadata=(("call", str(number)), *credentials, *plan.metadata("request")),
            compression=self.compression,
        )

    def read(self) -> None:
        """The client's part, until the end of the call."""
        if self.plan.paused == "client":
            self.resumed.wait()
        responses = self.rpc if self.kind.endswith("stream") else (rpc.result() for rpc in [self.rpc])
        self.responses.receive(responses, self.plan.client_read_delay)

    def serve(self, requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
        plan = self.plan
        self.executions.append((context.invocation_metadata(), context.time_remaining()))
        if not context.add_callback(self.ended_at_server.set):
            self.ended_at_server.set()
        if plan.gzip:
            context.set_compression(self.compression)
        # Without it, an error before the first message is a trailers-only response.
        if plan.metadata_bytes and plan.responses[0]:
            context.send_initial_metadata(plan.metadata("initial"))
        if plan.responds_first:
            yield from self.responses.send(plan.send_delay)
        if plan.paused == "server":
            self.resumed.wait()
        self.requests.receive(itertools.islice(requests, plan.responds_after), plan.server_read_delay)
        yield from self.responses.send(plan.send_delay)
        if plan.interrupt:
            self.ended_at_server.wait()
        trailers = plan.metadata("trailing")
        if plan.code != "OK":
            code = grpc.StatusCode[plan.code]
            context.set_code(code)
            context.set_details("no tea: 100% gone\n☕")
            # A google.rpc.Status with this code.
            trailers += (("grpc-status-details-bin", bytes([8, code.value[0]])),)
        context.set_trailing_metadata(trailers)

    def close(self) -> None:
        """Frees the threads of both ends."""
        self.rpc.cancel()
        self.resumed.set()
        self.ended_at_server.set()


def handlers(service: str) -> Any:
    """Reads every request as a stream, which is the same on the wire, so that any method can respond early."""

    def stream(requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
        # The client may have given up on the call long ago.
        if call := Call.by_id.get(dict(context.invocation_metadata())["call"]):
            yield from call.serve(requests, context)

    def unary(requests: Iterator[bytes], context: Any) -> bytes:
        return b"".join(stream(requests, context))

    methods = {
        name: grpc.stream_stream_rpc_method_handler(stream)
        if kind.endswith("stream")
        else grpc.stream_unary_rpc_method_handler(unary)
        for name, kind in KINDS.items()
    }
    methods["Echo"] = grpc.stream_stream_rpc_method_handler(lambda requests, _: requests)
    return grpc.method_handlers_generic_handler(service, methods)


def wait_until_backed_up(calls: list[Call], quiet: float, timeout: float) -> bool:
    """Returns whether the senders came to a halt. That only provokes faults: no outcome depends on it."""
    end, before = time.monotonic() + timeout, -1
    while (sent := sum(call.requests.sent + call.responses.sent + len(call.executions) for call in calls)) != before:
        if time.monotonic() > end:
            return False
        before = sent
        time.sleep(quiet)
    return True
