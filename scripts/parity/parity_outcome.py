"""Runs a scenario on one path, and reduces it to its outcome: the facts that do not depend on timing."""

import hashlib
import queue
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress

import grpc

from harness.process import Trouble, wait_for
from parity_call import Call, Metadata, Plan, wait_until_backed_up
from parity_link import spawn
from parity_scenarios import Scenario
from parity_testbed import Client, Testbed

# Seconds after which something counts as never happening: a single event, and all calls of a scenario.
TIMEOUT, CALLS_TIMEOUT = 15, 60
# The only differences that are excluded, and why.
EXCLUDED_METADATA = {
    "p2p-principal": "added for the server (docs/services.md, What the server sees)",
    "p2p-entry-node": "the same",
    "p2p-call-id": "the same, and returned to the client",
    "p2p-served-by": "names the provider to the client (docs/errors.md)",
    "call": "this test's own ID, which differs for each call",
}
Outcome = dict[str, str]


def eventually(condition: Callable[[], object], timeout: float = TIMEOUT) -> None:
    """Waits for an event. If it does not come, the outcome shows that."""
    with suppress(Trouble):
        wait_for(condition, "", timeout)


class Bystander:
    """A stream that shares the channel, and must not notice what happens to other calls."""

    def __init__(self, client: Client) -> None:
        self.requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self.events: queue.SimpleQueue[str] = queue.SimpleQueue()
        method = client.channel.stream_stream(f"/{client.service}/Echo")
        self.rpc = method(iter(self.requests.get, None), metadata=client.credentials)
        spawn(self.read)

    def read(self) -> None:
        with suppress(grpc.RpcError):
            for response in self.rpc:
                self.events.put(f"echo of {len(response)} bytes")
        self.events.put("ended")

    def send(self, request: bytes | None) -> str:
        """Returns what follows a request, or the end of the requests."""
        self.requests.put(request)
        eventually(lambda: not self.events.empty() or self.rpc.done())
        if self.rpc.done():
            return f"{self.rpc.code().name} {self.rpc.details()}"
        return "no response" if self.events.empty() else self.events.get()


def format_metadata(metadata: Metadata | None) -> str:
    """HTTP keeps the order of values only within a key."""
    pairs = sorted((pair for pair in metadata or () if pair[0] not in EXCLUDED_METADATA), key=lambda pair: pair[0])
    return str(
        [(key, hashlib.sha256(value).hexdigest()[:8] if isinstance(value, bytes) else value) for key, value in pairs]
    )


def facts(call: Call) -> Outcome:
    plan, rpc = call.plan, call.rpc
    observed: dict[str, object] = {
        "status": rpc.code().name if rpc.done() else "still running",
        "damaged messages": call.requests.damaged + call.responses.damaged,
        "server's deadline is later": any(left > (plan.timeout or 1e30) * 1.1 + 1 for _, left in call.executions),
    }
    if plan.interrupt:
        # How far the call came is a matter of timing. Without damage, each end has received a prefix.
        observed["executed twice"] = len(call.executions) > 1
        observed["still running at the server"] = bool(call.executions) and not call.ended_at_server.is_set()
    elif rpc.done():
        observed |= {
            "status message": rpc.details(),
            "executions": len(call.executions),
            "requests": call.requests.received,
            "responses": call.responses.received,
            "request metadata": [format_metadata(metadata) for metadata, _ in call.executions],
            "initial metadata": format_metadata(rpc.initial_metadata()),
            "trailing metadata": format_metadata(rpc.trailing_metadata()),
        }
    return {name: str(value) for name, value in observed.items()}


def cancel_when_due(call: Call) -> None:
    plan = call.plan
    if plan.interrupt == "at the server":
        eventually(lambda: call.executions)
    elif plan.interrupt == "after a message":
        # The server holds a unary response back.
        flow = call.responses if call.kind.endswith("stream") and call.responses.count else call.requests
        eventually(lambda: flow.received or not flow.count)
    elif plan.interrupt != "at once":
        return
    call.rpc.cancel()


def run(testbed: Testbed, scenario: Scenario, direct: bool) -> Outcome:
    with testbed.client(scenario.setup, direct) as client, ExitStack() as stack:
        bystander = Bystander(client)
        stack.callback(bystander.requests.put, None)
        outcome = {"bystander before": bystander.send(bytes(1000))}

        client.link.stall(scenario.stall)
        calls, readers = {}, []
        for index, (plan, count) in enumerate(scenario.calls):
            for _ in range(count):
                call = client.start(plan)
                stack.callback(call.close)
                calls[call] = index
                readers.append(spawn(call.read))
                if plan.interrupt:
                    spawn(cancel_when_due, call)

        if paused := [call for call in calls if call.plan.paused]:
            # The longer the senders take, the likelier a hiccup of this process looks like a halt.
            quiet = 1 if any(call.requests.count > 1000 for call in paused) else 0.2
            wait_until_backed_up(paused, quiet + 2 * client.link.round_trip, 2 * TIMEOUT)
            outcome["bystander beside paused readers"] = bystander.send(bytes(1000))
        for call in paused:
            if call.plan.interrupt == "backed up":
                call.rpc.cancel()
            # A server must learn of an interruption without reading up to it.
            if not call.plan.interrupt or call.plan.paused == "client":
                call.resumed.set()
        eventually(lambda: not any(reader.is_alive() for reader in readers), CALLS_TIMEOUT)

        time.sleep(max(0, client.link.stalled_until - time.monotonic()))
        outcome["following call"] = client.status(Plan(requests=(1, 1000), timeout=TIMEOUT))
        outcome["bystander after"] = bystander.send(None if bystander.rpc.done() else bytes(1000))
        outcome["bystander's end"] = bystander.send(None)

        # A call that is interrupted early may reach the server at any time, so take the facts of one moment.
        def settled() -> bool:
            observed[:] = map(facts, calls)
            return all(each.get("still running at the server") != "True" for each in observed)

        observed: list[Outcome] = []
        eventually(settled)
        tallies: dict[str, Counter[str]] = {}
        for index, each in zip(calls.values(), observed, strict=True):
            for name, value in each.items():
                tallies.setdefault(f"plan {index}, {name}", Counter())[value] += 1
        for name, tally in tallies.items():
            outcome[name] = "; ".join(f"{value} ({count}x)" for value, count in sorted(tally.items()))
        return outcome
