#!/usr/bin/env python3
"""Generates the Grafana dashboards, deploy/grafana/*.json, from the tables below, so that all look alike and a panel is a single
line. scripts/check_dashboards.py checks that the files are up to date."""

import json
import os

FOLDER = os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(__file__))), "deploy", "grafana")

# Label matchers with the dashboard variables.
C = 'cluster_id="$cluster"'
N = 'cluster_id="$cluster",node_id=~"$node"'
M = 'cluster_id="$cluster",method=~"$method"'


def stat(title, expression, unit="short", red=None, what="", below=False):
    """A single number, red from `red` upwards, or with `below`, under it."""
    steps = [{"color": "green", "value": None}]
    if red is not None:
        steps = [{"color": "red" if below else "green", "value": None}, {"color": "green" if below else "red", "value": red}]
    panel = base("stat", title, what, [(expression, "")])
    panel["fieldConfig"]["defaults"] = {"unit": unit, "thresholds": {"mode": "absolute", "steps": steps}}
    panel["options"] = {"colorMode": "value", "graphMode": "area", "reduceOptions": {"calcs": ["lastNotNull"]}}
    return 4, 4, panel


def graph(title, *queries, unit="short", what="", stack=False, signed=False):
    """Lines over time. Each query comes with its legend."""
    panel = base("timeseries", title, what, queries)
    style = {"fillOpacity": 30, "stacking": {"mode": "normal"}} if stack else {"fillOpacity": 5}
    panel["fieldConfig"]["defaults"] = {"unit": unit, "min": 0, "custom": {"lineWidth": 1, "showPoints": "never", **style}}
    if signed:
        del panel["fieldConfig"]["defaults"]["min"]
    panel["options"] = {
        "legend": {"displayMode": "list", "placement": "bottom"},
        "tooltip": {"mode": "multi", "sort": "desc"},
    }
    return 8, 7, panel


def table(title, expression, unit, columns, value, what=""):
    """The last value of each series, with the labels `columns`."""
    panel = base("table", title, what, [(expression, "")])
    panel["targets"][0].update({"format": "table", "instant": True})
    panel["fieldConfig"]["defaults"] = {"unit": unit}
    panel["transformations"] = [
        {"id": "filterFieldsByName", "options": {"include": {"names": [*columns, "Value"]}}},
        {"id": "organize", "options": {"renameByName": {"Value": value}}},
        {"id": "sortBy", "options": {"sort": [{"field": value}]}},
    ]
    return 12, 8, panel


def base(kind, title, what, queries):
    source = {"type": "prometheus", "uid": "${source}"}
    targets = [
        {"refId": chr(ord("A") + place), "datasource": source, "expr": expression, "legendFormat": legend or "__auto"}
        for place, (expression, legend) in enumerate(queries)
    ]
    return {
        "type": kind,
        "title": title,
        "description": what,
        "datasource": source,
        "targets": targets,
        "fieldConfig": {"defaults": {}, "overrides": []},
    }


def rate(metric, by, where=N):
    return f"sum by ({by}) (rate({metric}{{{where}}}[$__rate_interval]))"


NODE = ("node", "label_values(p2p_build_info{%s}, node_id)" % C)
METHOD = ("method", "label_values(p2p_requests_total{%s}, method)" % C)

DASHBOARDS = {
    "fleet": ("P2P Core: fleet", [NODE], [
        stat("Nodes up", f"sum(cluster:p2p_nodes:up{{{C}}})"),
        stat("Nodes down", f'count(up{{job="p2p",{C}}} == 0) or vector(0)', red=1),
        stat("Coordinators up", f'sum(cluster:p2p_nodes:up{{role="coordinator",{C}}}) or vector(0)', red=1, below=True),
        stat("Membership disagreement", f"cluster:p2p_members_alive:spread{{{C}}}", red=1, what="The difference between the highest and the lowest number of members that nodes see alive."),
        stat("Firing alerts", f'count(ALERTS{{alertstate="firing",{C}}}) or vector(0)', red=1),
        stat("First certificate expires in", f"min(node:p2p_certificate_remaining:seconds{{{C}}})", "s", red=7 * 86400, below=True),
        table("Nodes", f'up{{job="p2p",{N}}}', "short", ["node_id", "role", "zone", "instance"], "up"),
        table("Releases", f"count by (version, protocol) (p2p_build_info{{{N}}})", "short", ["version", "protocol"], "nodes"),
        graph("Members by state", (f"max by (state) (p2p_members{{{N}}})", "{{state}}"), what="The highest number that any node sees in each state."),
        graph("Calls by route", (f"cluster:p2p_routed_calls:rate5m{{{C}}}", "{{route}}"), unit="reqps"),
        graph("Share of calls with faults", (f"sum(method:p2p_request_faults:rate5m{{{C}}}) / sum(method:p2p_requests:rate5m{{{C}}})", "faults"), unit="percentunit"),
        graph("CPU", (rate("process_cpu_seconds_total", "node_id"), "{{node_id}}"), unit="percentunit", what="As a share of one core."),
        graph("Resident memory", (f"process_resident_memory_bytes{{{N}}}", "{{node_id}}"), unit="bytes"),
        graph("File descriptors, share of the limit", (f"process_open_fds{{{N}}} / process_max_fds{{{N}}}", "{{node_id}}"), unit="percentunit"),
        graph("Busy threads", (f"{rate('p2p_call_threads_busy_seconds_total', 'node_id')} / sum by (node_id) (p2p_call_threads{{{N}}} > 0)", "{{node_id}} calls"), (f"({rate('p2p_runtime_busy_seconds_total', 'node_id')} - {rate('p2p_call_threads_busy_seconds_total', 'node_id')}) / sum by (node_id) (p2p_runtime_workers{{{N}}} - p2p_call_threads{{{N}}})", "{{node_id}} main"), unit="percentunit"),
        graph("Tasks", (f"p2p_runtime_tasks{{{N}}}", "{{node_id}}"), what="One or more for each connection and call."),
        graph("Connections", (f"p2p_connections{{{N}}}", "{{node_id}}")),
        graph("Writes to the state directory", (rate("p2p_state_writes_total", "result"), "{{result}}"), unit="cps", what="If writes fail, check the disk."),
        graph("Trace spans", (rate("p2p_trace_spans_total", "result"), "{{result}}"), unit="cps", what="Spans that were not exported are missing from their traces."),
    ]),
    "service": ("P2P Core: services", [NODE, METHOD], [
        graph("Calls", (f"method:p2p_requests:rate5m{{{M}}}", "{{method}}"), unit="reqps", what="Each call counts once, where it entered the cluster."),
        graph("Faults", (f"method:p2p_request_faults:ratio5m{{{M}}}", "{{method}}"), unit="percentunit", what="The share of calls that failed through neither their caller nor planned work."),
        graph("Responses by code", (f"sum by (code) (rate(p2p_requests_total{{{N},method=~\"$method\"}}[$__rate_interval]))", "{{code}}"), unit="reqps", stack=True),
        graph("Latency, p50", (f"method:p2p_request_duration_seconds:p50_5m{{{M}}}", "{{method}}"), unit="s"),
        graph("Latency, p99", (f"method:p2p_request_duration_seconds:p99_5m{{{M}}}", "{{method}}"), unit="s"),
        graph("Hop overhead, p99", (f"node:p2p_hop_overhead_seconds:p99_5m{{{N}}}", "{{node_id}}"), unit="s", what="The time that routed calls spend on the node where they enter, excluding their provider."),
        graph("Oldest unary request", (f"p2p_request_oldest_seconds{{{N}}}", "{{node_id}}"), unit="s", what="If this is far above rpc_default_timeout (30 s), a caller set a long deadline, or a service hangs."),
        graph("Errors from nodes", (rate("p2p_request_faults_total", "reason"), "{{reason}}"), unit="reqps", what="Errors that nodes return themselves. Errors from services are not included."),
        graph("Concurrent calls, share of the limit", (f"p2p_calls_under_way{{{N}}} / p2p_calls_limit{{{N}}}", "{{node_id}}"), unit="percentunit"),
        graph("Retries", (f"cluster:p2p_retries:rate5m{{{C}}}", "{{reason}}"), (f"sum(rate(p2p_retries_denied_total{{{N}}}[$__rate_interval]))", "denied"), unit="reqps"),
        graph("Open and half-open circuits", (f'sum by (state) (p2p_circuits{{{N},state=~"open|half_open"}})', "{{state}}"), (f"sum(increase(p2p_provider_ejections_total{{{N}}}[$__rate_interval]))", "ejections")),
        graph("Refused by limits", (rate("p2p_rate_limited_requests_total", "class"), "rate limit, {{class}}"), (rate("p2p_calls_refused_total", "limit"), "concurrent calls, {{limit}}"), unit="reqps"),
        graph("Upstream health", (f"min by (service, node_id) (p2p_upstream_healthy{{{N}}})", "{{service}} on {{node_id}}")),
        graph("Upstream calls in flight", (f"sum by (service) (p2p_upstream_calls_in_flight{{{N}}})", "{{service}}")),
        graph("Upstream failures", (rate("p2p_upstream_call_failures_total", "service, reason"), "{{service}}: {{reason}}"), (rate("p2p_upstream_check_failures_total", "service, reason"), "{{service}}, health check: {{reason}}")),
        graph("HTTP requests", (rate("p2p_http_requests_total", "path, status"), "{{path}} {{status}}"), unit="reqps"),
        graph("Calls between nodes", (rate("p2p_peer_calls_total", "way"), "{{way}}"), (rate("p2p_peer_stream_excess_total", "reason"), "not over the stream: {{reason}}"), unit="reqps"),
        graph("Failed generic calls", (rate("p2p_generic_call_faults_total", "reason"), "{{reason}}"), (rate("p2p_broadcast_results_total", "result"), "broadcast: {{result}}"), unit="reqps"),
    ]),
    "gossip": ("P2P Core: gossip", [NODE], [
        graph("Members alive", (f'max(p2p_members{{state="alive",{N}}})', "most"), (f'min(p2p_members{{state="alive",{N}}})', "fewest"), what="If these differ for long, the network is partitioned."),
        graph("Member state changes", (f"max by (state) (increase(p2p_member_transitions_total{{{N}}}[$__rate_interval]))", "{{state}}"), what="On the node that saw the most."),
        graph("Evidence about members", (rate("p2p_member_evidence_total", "reason"), "{{reason}}"), unit="cps", what="Many refuted suspicions indicate a slow network or busy hosts."),
        graph("Records out of sync for", (f"p2p_gossip_difference_seconds{{{N}}}", "{{node_id}}"), unit="s", what="Brief spikes after each change are normal. If this lasts for minutes, news does not reach the node."),
        graph("Late wake-ups", (rate("p2p_gossip_late_wakeups_total", "node_id"), "{{node_id}}"), unit="cps", what="A node that wakes up late suspects nobody. If this happens often, its host is too busy."),
        graph("Local health", (f"p2p_gossip_local_health{{{N}}}", "{{node_id}}"), what="0 is healthy, 8 the worst. If it stays high at one node, that node's host or network is the problem, not the members that it suspects."),
        graph("Clock skew", (f"p2p_clock_skew_seconds{{{N}}}", "{{node_id}}"), unit="s", what="How far the clocks of other nodes are ahead, in the median; negative if they are behind. Beyond 60 s, tokens fail.", signed=True),
        graph("Members alive by zone", (f"max by (member_zone) (p2p_zone_members{{{N}}})", "{{member_zone}}"), what="The highest number that any node sees."),
        graph("Round trip between zones", (f"avg by (zone, member_zone) (p2p_zone_round_trip_seconds{{{N}}} > 0)", "{{zone}} to {{member_zone}}"), unit="s", what="Measured by the probes of failure detection."),
        graph("Declared down while alive", (f"increase(p2p_gossip_identity_renewals_total{{{N}}}[$__rate_interval])", "{{node_id}}"), (f"increase(p2p_gossip_identity_conflicts_total{{{N}}}[$__rate_interval])", "identity conflict, {{node_id}}")),
        graph("Gossip sent by each node", (f"node:p2p_gossip_sent_bytes:rate5m{{{N}}}", "{{node_id}}"), unit="Bps"),
        graph("Compressed size", (f"cluster:p2p_gossip_compression:ratio5m{{{C}}}", "share of the original size"), unit="percentunit"),
        graph("Frames received", (f'sum by (kind) (rate(p2p_gossip_frames_total{{direction="received",{N}}}[$__rate_interval]))', "{{kind}}"), unit="cps", stack=True),
        graph("Gossip interval", (f"p2p_gossip_interval_seconds{{{N}}}", "{{node_id}}"), unit="s", what="The time between comparisons of records. It grows with the load."),
        graph("Gossip load", (f"p2p_gossip_load{{{N}}}", "{{node_id}}"), unit="cps"),
        graph("Gossip streams", (f"p2p_gossip_links{{{N}}}", "{{node_id}}"), what="Each node opens about log2(n) + 4 in a cluster of n nodes; those opened by others count, too."),
        graph("Refused gossip", (rate("p2p_gossip_refused_total", "reason"), "{{reason}}"), unit="cps", what="docs/alerts.md explains each reason."),
        graph("Dropped and slowed frames", (rate("p2p_gossip_dropped_frames_total", "node_id"), "dropped, {{node_id}}"), (rate("p2p_gossip_slowed_frames_total", "node_id"), "slowed, {{node_id}}"), unit="cps"),
        graph("Dials", (rate("p2p_peer_dials_total", "result"), "{{result}}"), unit="cps"),
        graph("Connections to other nodes", (f"p2p_peer_connections{{{N}}}", "{{node_id}}")),
        graph("Peer streams", (f"p2p_peer_streams{{{N}}}", "{{node_id}}"), (rate("p2p_peer_stream_faults_total", "reason"), "fault: {{reason}}")),
    ]),
    "trust": ("P2P Core: trust", [NODE], [
        stat("First certificate expires in", f"min(node:p2p_certificate_remaining:seconds{{{C}}})", "s", red=7 * 86400, below=True),
        stat("First CA certificate expires in", f"min(node:p2p_ca_certificate_remaining:seconds{{{C}}})", "s", red=30 * 86400, below=True),
        stat("Evicted nodes", f"max(p2p_evicted_nodes{{{C}}})"),
        stat("Revocations in force", f"max(p2p_revocations{{{C}}})"),
        stat("Nodes that lost revocations", f"sum(p2p_revocations_incomplete{{{C}}})", red=1),
        stat("Blocked addresses", f"max(p2p_authentication_blocked_addresses{{{C}}})", red=1),
        table("Certificates", f"node:p2p_certificate_remaining:seconds{{{N}}}", "s", ["node_id", "role", "zone"], "expires in"),
        table("CA certificates", f"node:p2p_ca_certificate_remaining:seconds{{{N}}}", "s", ["node_id", "role", "zone"], "expires in"),
        graph("Renewals", (f"sum by (result) (increase(p2p_certificate_renewals_total{{{N}}}[1h]))", "{{result}}"), what="Per hour."),
        graph("Enrolments", (f"sum by (result) (increase(p2p_enrolments_total{{{N}}}[1h]))", "{{result}}"), (f"max(p2p_join_tokens{{{N}}})", "stored join tokens"), what="Per hour, on coordinators."),
        graph("Audit log", (f"sum by (result) (increase(p2p_audit_lines_total{{{N}}}[1h]))", "{{result}}"), what="Lines per hour. None may be missing."),
        graph("Authentication failures", (rate("p2p_authentication_failures_total", "reason"), "{{reason}}"), (rate("p2p_authentication_blocked_total", "node_id"), "blocked, {{node_id}}"), unit="reqps"),
        graph("Authorization denials", (rate("p2p_authorization_denials_total", "access, evidence"), "{{access}}, by {{evidence}}"), unit="reqps"),
        graph("Revocation delay, p99", (f"histogram_quantile(0.99, sum by (node_id, le) (rate(p2p_revocation_delay_seconds_bucket{{{N}}}[1h])))", "{{node_id}}"), unit="s", what="From signing to enforcement, in whole seconds."),
        graph("Tokens", (rate("p2p_tokens_verified_total", "cluster_id"), "verified"), (rate("p2p_token_cache_hits_total", "cluster_id"), "cached"), unit="reqps"),
        graph("Token verification keys", (f"p2p_token_signers{{{N}}}", "{{node_id}}")),
        graph("Connections refused", (rate("p2p_connections_refused_total", "reason"), "{{reason}}"), (rate("p2p_connections_ended_total", "reason"), "ended: {{reason}}"), unit="cps"),
        graph("Connections closed by revocations", (rate("p2p_revoked_connections_total", "node_id"), "{{node_id}}"), unit="cps"),
    ]),
}


def variable(name, query, all_of_them=True):
    source = {"type": "prometheus", "uid": "${source}"}
    return {
        "name": name,
        "type": "query",
        "datasource": source,
        "query": {"query": query, "refId": name},
        "refresh": 2,
        "sort": 1,
        "includeAll": all_of_them,
        "multi": all_of_them,
        "allValue": ".*" if all_of_them else None,
        "current": {"text": ["All"], "value": ["$__all"]} if all_of_them else {},
    }


def dashboard(name):
    title, variables, panels = DASHBOARDS[name]
    x = y = row = 0
    placed = []
    for number, (width, height, panel) in enumerate(panels, 1):
        if x + width > 24:
            x, y, row = 0, y + row, 0
        placed.append({"id": number, **panel, "gridPos": {"x": x, "y": y, "w": width, "h": height}})
        x, row = x + width, max(row, height)
    choices = [
        {"name": "source", "label": "data source", "type": "datasource", "query": "prometheus"},
        variable("cluster", "label_values(p2p_build_info, cluster_id)", all_of_them=False),
        *(variable(*each) for each in variables),
    ]
    return {
        "uid": f"p2p-{name}",
        "title": title,
        "tags": ["p2p"],
        "schemaVersion": 38,
        "editable": True,
        "refresh": "30s",
        "time": {"from": "now-3h", "to": "now"},
        "links": [{"type": "dashboards", "title": "P2P Core", "tags": ["p2p"], "keepTime": True, "includeVars": True}],
        "templating": {"list": choices},
        "panels": placed,
    }


def text(name):
    return json.dumps(dashboard(name), indent=1) + "\n"


def main():
    os.makedirs(FOLDER, exist_ok=True)
    for name in DASHBOARDS:
        with open(os.path.join(FOLDER, f"{name}.json"), "w", encoding="utf-8") as file:
            file.write(text(name))


if __name__ == "__main__":
    main()
