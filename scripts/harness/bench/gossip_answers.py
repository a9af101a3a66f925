"""The results of scripts/bench/gossip.py as text and tables, with the same questions for our nodes and other systems."""

import json
import statistics

from harness.bench.own_gossip import HEADERS, NEWCOMER_PATIENCE
from harness.bench.tables import Ratios

OTHERS = {"serf": "Serf"}
# Question, digits, key of the result and how to read it.
QUESTIONS = [
    ("{} nodes start together: seconds until every node sees all nodes", 2, "join", lambda join: join["from_first"]["max"]),
    ("{} idle nodes: bytes/s on the wire per node", 0, "idle", lambda idle: idle["wire_bytes_per_second"]),
    ("{} nodes, one change: seconds until all nodes know", 2, "change", lambda tries: typical(tries, "max")),
    ("{} nodes, one is killed: seconds until all nodes know", 2, "kill", lambda tries: typical(tries, "max")),
    ("{} nodes, a partition of 6 s: MB on the wire", 1, "partition", lambda costs: costs["bytes"] / 1e6),
]
OK = 'p2p_peer_dials_total{result="ok"}'


def typical(tries, key):
    return statistics.median(each[key] for each in tries)


class Answers:
    """The results of one run, by system and number of nodes."""

    def __init__(self):
        self.found = {}

    def add(self, result):
        """Adds a result, and returns lines about it."""
        self.found.setdefault((result["system"], result["nodes"]), {}).update(result)
        lines = [*course(result), *(details(result) if result["system"] == "ours" else [])]
        if "trouble" in result:
            lines.append(("stopped", result["trouble"]))
        head = f"\n{result['nodes']} nodes, {OTHERS.get(result['system'], result['system'])}"
        return "\n".join([head, *(f"  {what:58} {figure}" for what, figure in lines)])

    def tables(self, markdown):
        table = Ratios(*OTHERS.values())
        for nodes in sorted({nodes for _, nodes in self.found}):
            for question, digits, key, read in QUESTIONS:
                results = [self.found.get((who, nodes), {}) for who in ("ours", *OTHERS)]
                found, *others = (read(result[key]) if key in result else None for result in results)
                others = [None if other is None else (other, found / other if found and other else None) for other in others]
                table.ask(question.format(nodes), found, digits, others)
        stopped = [
            f"Not finished: {OTHERS.get(who, who)}, {nodes} nodes: {result['trouble'].splitlines()[0]}"
            for (who, nodes), result in self.found.items()
            if "trouble" in result
        ]
        return [table.text(markdown), *stopped] if table.rows else stopped


def three(values, form):
    return " / ".join(f"{values[key]:{form}}" for key in ("min", "median", "max"))


def course(result):
    """Figures that all systems have."""
    if "partition" in result:
        yield "partition", ", ".join(f"{name} {value:.2f}" for name, value in result["partition"].items())
    if "join" in result:
        yield "join, from the first start: first / median / last node", three(result["join"]["from_first"], ".2f") + " s"
        yield "join, from the last start", three(result["join"]["from_last"], ".2f") + " s"
    if "idle" in result:
        yield "idle: bytes of a node on the wire, with IP headers", f"{result['idle']['wire_bytes_per_second']:.0f} B/s"
    for key, words in (("change", "one change until all know it"), ("rejoin", "start until alive"), ("kill", "SIGKILL until down")):
        if key in result:
            middle = {which: typical(result[key], which) for which in ("min", "median", "max")}
            worst = max(each["max"] for each in result[key])
            yield f"{words}: first / median / last", f"{three(middle, '.2f')} s, worst try {worst:.2f} s"


def details(result):
    """Figures that only our own nodes have."""
    if "join" in result:
        join = result["join"]
        yield "nodes whose metrics count all members alive", f"{join['agree_by_metric']}"
        yield "CPU time of a node until then", three(join["cpu_seconds"], ".2f") + " s"
        yield "resident memory then", three(join["rss_mib"], ".1f") + " MiB"
        yield "TCP connections in total then", f"{join['tcp_connections']:.0f}"
        yield "gossip streams of a node then", three(join["links"], ".0f")
        dials = sum(join["dials"].values())
        yield "dials (TLS handshakes): total, failed", f"{dials:.0f}, {dials - join['dials'].get(OK, 0):.0f}"
        yield "frames sent by a node", three(join["sent_bytes"], ".0f") + " B"
        yield "suspicions, downs, dropped frames", f"{join['suspicions']}, {join['downs']}, {join['dropped_frames']:.0f}"
    if "idle" in result:
        idle = result["idle"]
        yield "idle: gossip frames of a node", three(idle["frame_bytes_per_second"], ".0f") + " B/s"
        packets = idle["packets_per_second"]
        yield "idle: packets of a node, and their headers", f"{packets:.1f} /s, {packets * HEADERS:.0f} B/s"
        yield "idle: dials of a node", f"{sum(idle['dials_per_second'].values()):.2f} /s"
        yield "idle: share of a core", three(idle["cpu_percent"], ".2f") + " %"
        yield "idle: resident memory", three(idle["rss_mib"], ".1f") + " MiB"
        yield "idle: TCP connections in total", f"{idle['tcp_connections']:.0f}"
    if "newcomer" in result:
        whole = [each for each in result["newcomer"] if each is not None]
        late = len(result["newcomer"]) - len(whole)
        times = f"{statistics.median(whole):.2f} s, worst {max(whole):.2f} s, " if whole else ""
        yield "start until it sees all: median", f"{times}not within {NEWCOMER_PATIENCE} s: {late} of {late + len(whole)}"
    if "revoke" in result:
        answered, refused = (typical(result["revoke"], key) for key in ("answered", "refused"))
        yield "a token revoked: until p2pctl returns, until all refuse it", f"{answered:.2f}, {refused:.2f} s"
    for key, value in result.get("counters", result.get("unfinished", {})).items():
        yield f"  {key}", json.dumps(value)
