"""The measurements of scripts/bench/dataplane.py and their evaluation. That script describes the method."""

import json
import os
import statistics
import subprocess
import time

import h2load
import instructions
import rival_proxies
import rivals
from nodes import Trouble, free_ports, program, wait_for
from tables import Ratios, Table

# Kind of load → the driver's subcommand, connections, and calls or messages in flight on each.
LOADS = {"8x32": ("load", 8, 32), "1x1": ("load", 1, 1), "stream": ("stream", 8, 32)}
IDLE_SETTLE, IDLE_WINDOW = 5, 20
# Nodes that are started once each, with nothing but their certificates.
NEW = [f"new-{number}" for number in range(1, 6)]
# Systems that are only measured under the first load, those with streaming, and those between a caller and a provider.
BRIEF = ("bare-token", "nginx-node", "haproxy-node")
STREAMING = ("bare", "local", "hop", "beside", "nginx", "haproxy")
BETWEEN = ("hop", "nginx", "haproxy")
NAMES = {
    "bare": "bare tonic",
    "bare-token": "bare tonic, token ignored",
    "local": "node, local",
    "token": "node, local, token",
    "hop": "node, hop",
    "library": "node, hop, p2p-client",
    "beside": "node, tonic behind",
    "nats": "NATS",
    "nginx-node": "nginx, node behind",
    "haproxy-node": "haproxy, node behind",
    "batched": "NATS, batched",
}
# For --telemetry: the nodes, and the share of requests that each traces; None: without a collector.
TRACED = {"local": None, "sampled": 0.01, "traced": 1}
NAMES |= {"sampled": "the same, 1 % traced", "traced": "the same, all traced"}
# The other systems in the table of ratios.
OTHERS = ("bare", "haproxy", "nginx", "nats")
# Question, our system, load, key of the figure, and systems to compare with.
QUESTIONS = [
    ("served by the node, calls/s", "local", "8x32", "calls_per_second", ["bare"]),
    ("... CPU", "local", "8x32", "cpu", ["bare"]),
    ("... with an access token, CPU", "token", "8x32", "cpu", ["bare"]),
    ("through a hop, calls/s", "hop", "8x32", "calls_per_second", ["haproxy", "nginx"]),
    ("... CPU of the intermediary", "hop", "8x32", "cpu", OTHERS[1:]),
    ("... one call at a time, p50", "hop", "1x1", "p50_us", OTHERS[1:]),
    ("... messages/s on streams", "hop", "stream", "calls_per_second", ["haproxy", "nginx"]),
    ("through the node beside a process, calls/s", "beside", "8x32", "calls_per_second", ["haproxy", "nginx"]),
    ("... CPU of the intermediary", "beside", "8x32", "cpu", ["haproxy", "nginx"]),
    ("... one call at a time, p50", "beside", "1x1", "p50_us", ["haproxy", "nginx"]),
]
# Question and node.
INSTRUCTIONS = [
    ("instructions of a call, without the kernel's", "local"),
    ("... 1 % of them traced", "sampled"),
    ("... all of them traced", "traced"),
]


class Bench:
    """The systems under test and the load."""

    def __init__(self, arguments, cluster, folder):
        self.arguments, self.cluster = arguments, cluster
        cores = [str(core) for core in sorted(os.sched_getaffinity(0))]
        # The measured process has the last core to itself; everything else uses the others.
        self.tested, self.others = (cores[-1], ",".join(cores[:-1])) if len(cores) > 1 else (None, None)
        self.greeter = program(folder, "examples", "greeter")
        self.driver = program(folder, "examples", "bench")
        self.descriptors = os.path.join(cluster.directory, "greeter.bin")
        # Name → (address to call, processes by role, starting with the measured one).
        self.systems, self.versions, self.token = {}, {}, None
        # Those of `systems` that use NATS → the program that sends and answers requests.
        self.requests = {}
        # The address to which nodes send traces.
        self.collector = None

    def start_hop(self):
        entry = self.cluster.start("entry", cores=self.tested)
        provider = self.cluster.start("provider", self.greeter, self.others)
        for node in (entry, provider):
            wait_for(node.ready, f"{node.name} is ready")
        # Rate limits are on: 200 requests per minute.
        knows = lambda: "demo.v1.Greeter" in entry.get("/cluster/nodes")[1]  # noqa: E731
        wait_for(knows, "the entry node knows the greeter", pause=0.3)
        entry.forget_connection()
        self.systems["hop"] = self.systems["library"] = (entry.address, {"entry": entry, "provider": provider})
        return provider

    def start(self):
        listen, bare = self.start_tonic("bare", self.tested)
        local = self.cluster.start("local", self.greeter, self.tested, joins=False)
        wait_for(local.ready, "local is ready")
        local.forget_connection()
        self.token = self.cluster.p2pctl(
            "token", "issue", "--subject", "bench", "--scope", "demo.v1.Greeter/*", at=local.address
        )
        self.systems = {"bare": (listen, {"bare": bare}), "local": (local.address, {"local": local})}
        self.systems["token"] = self.systems["local"]
        self.systems["bare-token"] = self.systems["bare"]
        node = self.start_hop()
        behind, tonic = self.start_tonic("tonic", self.others)
        self.start_beside(behind, tonic)
        found, self.versions = rival_proxies.start(self.cluster, behind, node.address, self.tested)
        for name, (address, process) in found.items():
            if name != "nats":
                self.systems[name] = (address, {name: process, "provider": node if name.endswith("-node") else tonic})
        if "nats" in found:
            self.start_requests(*found["nats"])

    def start_tonic(self, name, cores):
        """Starts tonic's own server. Returns its address and the process."""
        listen = f"127.0.0.1:{free_ports(1)[0]}"
        command = [self.driver, "bare", "--listen", listen, "--descriptors", self.descriptors, *self.cluster.tls_arguments("bare")]
        return listen, self.cluster.run(name, command, cores)

    def start_beside(self, behind, tonic):
        """Starts a node that provides tonic's own server, as the proxies do."""
        node = self.cluster.start("beside", cores=self.tested, joins=False)
        wait_for(node.ready, "beside is ready")
        node.forget_connection()
        register = ["services", "register", "demo.v1.Greeter", "--upstream", f"https://{behind}", "--descriptors", self.descriptors]
        self.cluster.p2pctl(*register, "--health", "tcp", "--tls-ca", self.cluster.certificate("ca"), at=node.address)
        self.systems["beside"] = (node.address, {"beside": node, "provider": tonic})

    def start_requests(self, address, server):
        """Starts the responders for NATS: one with its own library, one without a library."""
        self.requests = {"batched": [self.driver, "nats"]}
        library = rivals.program("nats-requests", "async-nats")
        if library:
            self.requests["nats"] = [library]
            self.versions["async-nats"] = f"async-nats {rivals.version('async-nats')}"
        for name, client in self.requests.items():
            answers = [*client, "respond", "--address", address, *self.cluster.tls_arguments("admin")]
            self.systems[name] = (address, {"nats": server, "provider": self.cluster.run(f"{name}-responder", answers, self.others)})

    def start_telemetry(self):
        """Starts nodes that serve the greeter and trace different shares of requests, and a collector that keeps nothing."""
        self.collector = f"127.0.0.1:{free_ports(1)[0]}"
        self.cluster.run("collector", [self.driver, "collector", "--listen", self.collector], self.others)
        for name in TRACED:
            node = self.cluster.start(name, self.greeter, self.tested, joins=False, before=self.tracing(name))
            wait_for(node.ready, f"{name} is ready")
            node.forget_connection()
            self.systems[name] = (node.address, {name: node})

    def tracing(self, name):
        """Returns the prefix of a command that makes a node trace its share of requests."""
        share = TRACED[name]
        variables = [
            f"OTEL_EXPORTER_OTLP_ENDPOINT=http://{self.collector}",
            "OTEL_TRACES_SAMPLER=parentbased_traceidratio",
            f"OTEL_TRACES_SAMPLER_ARG={share}",
        ]
        return [] if share is None else ["env", *variables]

    def telemetry(self):
        """Yields what tracing costs a node, then what counting and a scrape cost."""
        for number in range(self.arguments.rounds):
            for system in self.systems if number % 2 == 0 else reversed(self.systems):
                yield {"round": number, **self.calls(system, "8x32")}
        node = self.systems["local"][1]["local"]
        found, whole = self.alone("telemetry"), len(node.metrics_text())
        node.forget_connection()
        # A whole node's metrics, and those that it has for the members and their methods.
        yield {"kind": "telemetry", **found, "scrape_bytes": whole + found["members_bytes"]}
        if instructions.available():
            for name in TRACED:
                self.systems[name][1][name].stop()
                count = instructions.per_call(self.cluster, name, self.greeter, self.tracing(name))
                yield {"kind": "instructions", "system": name, "per_call": count}

    def drive(self, system, *part, watched, patience):
        """Runs a part of the driver against a system, and returns its output."""
        address, processes = self.systems[system]
        command = [] if self.others is None else ["taskset", "-c", self.others]
        command += [*self.requests.get(system, [self.driver]), *part, "--address", address, *self.cluster.tls_arguments("admin")]
        for process in processes.values():
            process.alive()
        for name in watched:
            command += ["--watch", f"{name}={processes[name].pid}"]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=patience)
        except subprocess.TimeoutExpired:
            raise Trouble(f"not done within {patience:.0f} s") from None
        if done.returncode != 0:
            raise Trouble(done.stderr.strip() or f"the load exited with {done.returncode}")
        return json.loads(done.stdout)

    def all(self):
        """Yields every measurement in turn. If one fails, its result says why, and the others continue."""
        yield self.first_start()
        if self.arguments.idle:
            yield self.idle()
            for system in STREAMING:
                if system in self.systems and system != "hop":
                    yield attempt(self.connections, system)
        if self.arguments.mebibytes:
            yield from (attempt(self.bulk, system) for system in BETWEEN if system in self.systems)
        loads = self.arguments.load or list(LOADS)
        plan = [(system, load) for load in loads for system in self.systems if takes_part(system, load)]
        for number in range(self.arguments.rounds):
            for system, load in plan if number % 2 == 0 else reversed(plan):
                yield {"round": number, **attempt(self.calls, system, load)}
        yield self.verification()

    def first_start(self):
        """Measures the time from starting a process without state until it accepts calls."""
        times = []
        for name in NEW:
            began = time.monotonic()
            node = self.cluster.start(name, cores=self.tested, joins=False)
            wait_for(node.ready, f"{name} is ready", pause=0.001)
            times.append(time.monotonic() - began)
            node.forget_connection()
            node.stop()
        return {"kind": "first_start", "seconds": statistics.median(times)}

    def idle(self):
        """Measures the entry node, which has answered nothing but readiness checks so far."""
        node = self.systems["hop"][1]["entry"]
        time.sleep(IDLE_SETTLE)
        cpu, began = node.cpu_seconds(), time.monotonic()
        time.sleep(IDLE_WINDOW)
        share = (node.cpu_seconds() - cpu) / (time.monotonic() - began)
        return {"kind": "idle", "rss_bytes": node.rss_bytes(), "cpu_share": share}

    def connections(self, system):
        part = ("idle", "--connections", str(self.arguments.idle))
        measured = next(iter(self.systems[system][1]))
        found = self.drive(system, *part, watched=[measured], patience=60 + self.arguments.idle / 20)
        return {"kind": "connections", "system": system, **found}

    def bulk(self, system):
        processes = self.systems[system][1]
        part = ("bulk", "--mebibytes", str(self.arguments.mebibytes), "--patience", "170")
        return {"kind": "bulk", "system": system, **self.drive(system, *part, watched=processes, patience=180)}

    def calls(self, system, load):
        part, connections, in_flight = LOADS[load]
        if part == "load" and system != "library" and system not in self.requests:
            return self.plain_calls(system, load, connections, in_flight)
        part = ["load" if system in self.requests else part, "--connections", str(connections), "--in-flight", str(in_flight)]
        part += ["--warmup", str(self.arguments.warmup), "--seconds", str(self.arguments.seconds)]
        part += {"token": ["--token", self.token], "library": ["--library"]}.get(system, [])
        processes = self.systems[system][1]
        patience = self.arguments.warmup + self.arguments.seconds + 30
        found = self.drive(system, *part, watched=processes, patience=patience)
        return self.result(system, load, found)

    def plain_calls(self, system, load, connections, in_flight):
        """Measures calls of a client that speaks gRPC and nothing else."""
        address, processes = self.systems[system]
        token = self.token if system in ("token", "bare-token") else None
        client = h2load.Load(self.cluster.directory, address, connections, in_flight, token, self.others)
        return self.result(system, load, client.measure(self.arguments.warmup, self.arguments.seconds, processes))

    def result(self, system, load, found):
        processes = self.systems[system][1]
        cpu = found["cpu_seconds_per_100k"]
        measured = next(iter(processes))
        mine = {"cpu": cpu[measured], "provider": cpu.get("provider", 0), "client": cpu["load"]}
        rss = processes[measured].rss_bytes() / 2**20
        return {"kind": "calls", "system": system, "load": load, **found, **mine, "rss_mib": rss}

    def verification(self):
        return {"kind": "verification", **self.alone("token")}

    def alone(self, part):
        """Runs a part of the driver that needs no node, on the measured core, and returns its output."""
        command = [] if self.tested is None else ["taskset", "-c", self.tested]
        done = subprocess.run([*command, self.driver, part], capture_output=True, text=True, timeout=120)
        if done.returncode != 0:
            raise Trouble(f"bench {part} failed: {done.stderr.strip()}")
        return json.loads(done.stdout)


def takes_part(system, load):
    return {"8x32": True, "1x1": system not in BRIEF, "stream": system in STREAMING}[load]


def attempt(measure, *what):
    try:
        return measure(*what)
    except Trouble as trouble:
        return {"kind": measure.__name__, "system": what[0], "trouble": f"{', '.join(what)}: {trouble}"}


class Results:
    """The results, and their tables."""

    def __init__(self):
        self.calls, self.once, self.troubles = {}, {}, []

    def add(self, result):
        """Adds a result, and returns a line about it."""
        kind, system = result["kind"], result.get("system")
        if "trouble" in result:
            self.troubles.append(f"Not measured: {result['trouble'].splitlines()[0]}")
            return self.troubles[-1]
        if kind == "calls":
            self.calls.setdefault((system, result["load"]), {})[result["round"]] = result
            return f"round {result['round']} {system:8} {result['load']:7} {result['calls_per_second']:9.0f}/s"
        self.once[kind, system] = result
        if kind == "bulk":
            grown = ", ".join(f"{name} {size / 1e6:.1f} MB" for name, size in result["growth_bytes"].items())
            return f"bulk {system}: {result['megabytes_per_second']:.0f} MB/s each way, grown by {grown}"
        if kind == "connections":
            return f"{result['connections']} idle connections, {system}: {result['bytes_each'] / 1e3:.1f} KB each"
        if kind == "telemetry":
            shown = f"{result['scrape_bytes'] / 1e3:.0f} KB in {result['scrape_ms']:.1f} ms"
            return f"a request is counted in {result['count_ns']} ns; metrics of {result['members']} members: {shown}"
        if kind == "instructions":
            return f"{NAMES[system]}: {result['per_call']:,.0f} instructions per call"
        if kind == "first_start":
            return f"a first start took {result['seconds'] * 1e3:.0f} ms"
        if kind == "idle":
            return f"idle node: {result['rss_bytes'] / 1e6:.1f} MB, {result['cpu_share'] * 100:.2f} % of a core"
        return f"token verified in {result['first_ns'] / 1e3:.1f} us, again in {result['cached_ns'] / 1e3:.2f} us"

    def median(self, system, load, key):
        values = [run[key] for run in self.calls.get((system, load), {}).values() if run[key] is not None]
        return statistics.median(values) if values else None

    def ratio(self, this, that, load, key):
        """The median of the ratios within each round, so that slow changes on the machine cancel out."""
        ours, theirs = self.calls.get((this, load), {}), self.calls.get((that, load), {})
        ratios = [ours[number][key] / theirs[number][key] for number in ours if theirs.get(number, {}).get(key)]
        return statistics.median(ratios) if ratios else None

    def tables(self, markdown):
        return [*(table.text(markdown) for table in (self.call_table(), self.ratio_table(), self.once_table()) if table.rows), *self.troubles]

    def call_table(self):
        table = Table("", "load", "calls/s (min-max)", "p50 us", "p99 us", "CPU s/100k", "provider's", "client's", "RSS MiB")
        for load in LOADS:
            for system, _ in filter(lambda key: key[1] == load, self.calls):
                rates = [run["calls_per_second"] for run in self.calls[system, load].values()]
                rate = f"{statistics.median(rates):,.0f} ({min(rates):,.0f}-{max(rates):,.0f})"
                found = [self.median(system, load, key) for key in ("p50_us", "p99_us", "cpu", "provider", "client", "rss_mib")]
                digits = (0, 0, 3, 3, 3, 1)
                table.row(NAMES.get(system, system), load, rate, *map(shown, found, digits))
        return table

    def ratio_table(self):
        """Our figures in the table of calls, as multiples of those of the others."""
        table = Table("ours as a multiple of", *(NAMES.get(other, other) for other in OTHERS))
        for question, ours, load, key, compared in QUESTIONS:
            ratios = [self.ratio(ours, other, load, key) if other in compared else None for other in OTHERS]
            if any(ratios):
                table.row(question, *(shown(ratio, 2) for ratio in ratios))
        return table

    def once_table(self):
        """What is measured once per run."""
        table = Ratios(*(NAMES.get(other, other) for other in OTHERS))
        self.ask_once(table, "an idle connection, KB", "connections", "local", "bytes_each", 1e3, 1)
        bulk = self.once.get(("bulk", "hop"), {"bytes_each_way": 0, "growth_bytes": {}})
        sent = f"{bulk['bytes_each_way'] / 2**20:,.0f} MiB each way on one stream, MB/s"
        self.ask_once(table, sent, "bulk", "hop", "megabytes_per_second", 1, 0)
        for who, size in bulk["growth_bytes"].items():
            table.ask(f"... growth of the {who} node, MB", size / 1e6, 1)
        self.ask_once(table, "a first start, until /readyz returns 200, ms", "first_start", None, "seconds", 1e-3, 0)
        self.ask_once(table, "an idle node, resident MB", "idle", None, "rss_bytes", 1e6, 1)
        self.ask_once(table, "... per cent of a core", "idle", None, "cpu_share", 0.01, 2)
        first = "first verification of a token, as a multiple of the bare library call"
        self.ask_once(table, first, "verification", None, "first_to_bare", 1, 2)
        self.ask_once(table, "... repeated, us", "verification", None, "cached_ns", 1e3, 2)
        self.ask_instructions(table)
        counted, cpu = self.once.get(("telemetry", None)), self.median("local", "8x32", "cpu")
        if counted and cpu:
            # Seconds per 100,000 calls are hundredths of a millisecond per call.
            share = counted["count_ns"] / (cpu * 1e4)
            table.ask("counting a call, in a loop: per cent of a call's CPU time", share * 100, 2)
        self.ask_once(table, "metrics of 1,000 members, ms", "telemetry", None, "scrape_ms", 1, 1)
        self.ask_once(table, "... KB", "telemetry", None, "scrape_bytes", 1e3, 0)
        return table

    def ask_instructions(self, table):
        counts = {system: found["per_call"] for (kind, system), found in self.once.items() if kind == "instructions"}
        for question, system in INSTRUCTIONS:
            if system in counts:
                table.ask(question, counts[system], 0)

    def ask_once(self, table, question, kind, ours, key, unit, digits):
        """Adds a row for something measured once, with the figures of the other systems that have it."""
        if (kind, ours) not in self.once:
            return
        found = self.once[kind, ours][key] / unit
        others = [self.once.get((kind, other), {}).get(key) for other in OTHERS]
        others = [other and (other / unit, found * unit / other) for other in others]
        table.ask(question, found, digits, others)


def shown(value, digits):
    return "" if value is None else f"{value:,.{digits}f}"
