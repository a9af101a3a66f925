"""The load for servers that speak gRPC: h2load, a client of the nghttp2 project.

It takes a third of the CPU time of a Rust client, so that a server can be saturated from one core, and no system is measured
with its own client. It cannot present a client certificate: the greeter is open to anonymous callers in these measurements.
"""

import os
import re
import shutil
import subprocess

from harness.process import Trouble

METHOD = "/demo.v1.Greeter/SayHello"
NAME_BYTES = 100
# Opens the greeter to callers without a certificate, and without a limit on their calls per minute.
OPEN = {
    "access": [{"methods": ["demo.v1.Greeter/*"], "allow": ["anonymous"]}],
    "rate_limit_overrides": [{"methods": ["demo.v1.Greeter/*"], "requests": 0}],
}


def find():
    """Returns the path of h2load."""
    path = shutil.which("h2load")
    if path is None:
        raise Trouble("h2load is not installed (Debian: apt-get install --no-install-recommends nghttp2-client)")
    return path


class Load:
    """Closed-loop load on one server."""

    def __init__(self, directory, address, connections, in_flight, cores=None, method=METHOD, body=None, more=()):
        """`body` replaces the greeting; `more` are further arguments of h2load."""
        message = os.path.join(directory, "greeting")
        with open(message, "wb") as file:
            # A HelloRequest with one field, behind the prefix of a gRPC message.
            encoded = body or bytes([0x0A, NAME_BYTES]) + b"x" * NAME_BYTES
            file.write(b"\0" + len(encoded).to_bytes(4, "big") + encoded)
        self.log = os.path.join(directory, "h2load.log")
        self.command = [] if cores is None else ["taskset", "-c", cores]
        self.command += [find(), "-d", message, "-H", "content-type: application/grpc", "-H", "te: trailers"]
        self.command += more
        self.at = (connections, in_flight)
        self.url = f"{address}{method}" if "://" in address else f"https://{address}{method}"

    def send(self, calls, at, *arguments, patience=60):
        """Makes `calls` calls. Returns the seconds that it took, and the bytes of messages in the answers."""
        connections, in_flight = at
        command = [*self.command, "-n", str(calls), "-c", str(connections), "-m", str(in_flight), *arguments, self.url]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=patience)
        except subprocess.TimeoutExpired:
            raise Trouble(f"{calls} calls not done within {patience:.0f} s") from None
        # An answer that fails has HTTP status 200, too, but no message.
        took = re.search(r"finished in ([\d.]+)(us|ms|s)", done.stdout)
        answered = re.search(r"status codes: (\d+) 2xx", done.stdout)
        data = re.search(r"\((\d+)\) data", done.stdout)
        if not (took and answered and data) or int(answered[1]) != calls:
            raise Trouble(f"h2load: not every call was answered: {(done.stdout + done.stderr)[-500:]}")
        return float(took[1]) * {"us": 1e-6, "ms": 1e-3, "s": 1}[took[2]], int(data[1])

    def measure(self, warmup, seconds, processes):
        """Measures for about `seconds`. `processes` are those whose CPU time counts, by name."""
        _, size = self.send(1, (1, 1))
        if size < NAME_BYTES:
            raise Trouble("the call failed")
        connections, in_flight = self.at
        # As many calls as the warm-up suggests: h2load reports every call only if it knows their number.
        calls, took = connections * in_flight * 20, 0
        while took == 0 or took < warmup:
            calls = calls if took == 0 else int(calls * warmup / took * 1.1) + 1
            took, _ = self.send(calls, self.at)
        calls = int(calls * seconds / took)
        before = {name: process.cpu_seconds() for name, process in processes.items()}
        load = children_cpu()
        if os.path.exists(self.log):
            os.remove(self.log)
        took, data = self.send(calls, self.at, f"--log-file={self.log}", patience=30 + 10 * seconds)
        if data != calls * size:
            raise Trouble(f"{calls} answers of {size} bytes have {data} bytes: some calls failed")
        cpu = {name: process.cpu_seconds() - before[name] for name, process in processes.items()}
        cpu["load"] = children_cpu() - load
        with open(self.log) as log:
            micros = sorted(int(line.split("\t")[2]) for line in log)
        return {
            "connections": connections,
            "in_flight": in_flight,
            "calls": calls,
            "seconds": took,
            "calls_per_second": calls / took,
            "p50_us": micros[len(micros) // 2],
            "p99_us": micros[len(micros) * 99 // 100],
            "cpu_seconds_per_100k": {name: spent * 1e5 / calls for name, spent in cpu.items()},
        }


def children_cpu():
    """Returns the CPU time of all child processes that have ended and were waited for."""
    times = os.times()
    return times.children_user + times.children_system
