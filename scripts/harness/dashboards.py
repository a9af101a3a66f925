"""The panels and queries of the Grafana dashboards."""

from harness.grafana import SHARE, Value, colours, dashboard, graph, stat, table, timeline, variable

CLUSTER = 'cluster_id="$cluster"'
NODE = f'{CLUSTER},node_id=~"$node"'
SERVICE = f'{CLUSTER},service=~"$service"'
UP = f'up{{job="p2p",{CLUSTER}}}'
CONNECTED = f"node:p2p_connected:up{{{CLUSTER}}}"
DAY = 86400

ZERO_IS_RED = colours("red", (1, "green"))
ZERO_IS_GREEN = colours("green", (1, "red"))
# Red from where `service_failing` begins.
SUCCESS = colours("red", (0.95, "orange"), (0.99, "green"))

# check_dashboards.py compares these with the kinds of p2p_findings.
FINDINGS = {
    "cut_off": ("This node reaches no other, so nodes that seem down may be fine", "red"),
    "split_brain": ("Several instances are healthy, but only one may be active", "red"),
    "no_provider": ("No instance serves", "red"),
    "all_denied": ("The policy denies every call", "red"),
    "service_failing": ("At least 5 % of the calls fail", "red"),
    "service_hung": ("No instance responds, and callers give up", "red"),
    "node_down": ("This node is down, or Prometheus cannot reach it", "red"),
    "listener_drops_data": ("A listener drops what its clients write", "orange"),
    "listener_refuses": ("A listener refuses all its clients", "orange"),
    "workload_denied": ("The policy denies every call of a workload", "orange"),
    "instance_failing": ("An instance fails its health check, or many calls", "orange"),
    "instance_overloaded": ("An instance is overloaded", "orange"),
    "instance_ejected": ("Nodes avoid an instance whose calls have failed", "orange"),
    "instance_slow": ("An instance is far slower than another", "orange"),
    "instance_drained": ("An instance has been drained for over 30 minutes", "orange"),
    "one_active_missing": ("A service seems to need one_active, or some nodes lack it", "orange"),
    "node_unreachable": ("A node is alive, but its port is closed; p2pctl doctor names it", "orange"),
    "node_absent": ("A node has stopped, and has not returned; p2pctl doctor names it", "orange"),
    "node_suspect": ("A node misses probes; p2pctl doctor names it", "orange"),
    "node_impaired": ("A node lacks something that it needs; p2pctl doctor names it", "orange"),
    "listener_without_service": ("A listener names this service, which does not exist", "orange"),
    "policy": ("A policy is discarded, or missing at a node", "orange"),
    "provider": ("A provider is refused or overruled", "orange"),
}


def rate(series: str, by: str = "") -> str:
    return f"sum by ({by}) (rate({series}[$__rate_interval]))"


def busy(metric: str, by: str, where: str = NODE) -> str:
    """The rates of the series that count anything in the dashboard's range. A series that ends continues as 0."""
    series = f"{metric}{{{where}}}"
    counting = f"(sum by ({by}) (increase({series}[$__range] @ end())) > 0)"
    return f"{rate(series, by)} and {counting} or 0 * {counting}"


def per_node(query: str, unit: str = "short") -> Value:
    """A line for each node, at 0 while it is down."""
    return Value("{{node_id}}", f'max by (node_id) ({query} or on (node_id) up{{job="p2p",{NODE}}} == 0)', unit)


def per_affected_node(metric: str, unit: str = "short") -> Value:
    """A line for each node at which a gauge leaves 0 in the dashboard's range."""
    series = f"{metric}{{{NODE}}}"
    return Value("{{node_id}}", f"{series} and max_over_time({series}[$__range] @ end()) > 0", unit)


REQUESTS = f"p2p_service_requests_total{{{SERVICE}}}"
FIRING_ALERTS = 'ALERTS{alertname=~"P2p.*",alertstate="firing",cluster_id=~"$cluster|"}'
ALERTS = Value("Firing alerts", f"count({FIRING_ALERTS}) or vector(0)", colours=ZERO_IS_GREEN)


def success(by: str = "") -> str:
    served = rate(f'p2p_service_requests_total{{{SERVICE},result="success"}}', by)
    # Nobody counts the calls of clients whose own node is down.
    stranded = f"increase({REQUESTS}[1h]) > 0 and on (node_id) {UP} == 0 and on (service) {REQUESTS}"
    return f"{served} / ({rate(REQUESTS, by)} > 0) or 0 * sum by ({by}) ({stranded} and on () {CONNECTED})"


def latency(quantile: float, by_service: bool = False) -> str:
    methods = 'method=~"$service(/.*)?",method!~"(p2p|grpc[.]health|grpc[.]reflection)[.].*"'
    buckets = f'rate(p2p_request_duration_seconds_bucket{{{CLUSTER},at="entry",{methods}}}[$__rate_interval])'
    if by_service:
        buckets = f'label_replace({buckets}, "service", "$1", "method", "([^/]*).*")'
    return f"histogram_quantile({quantile}, sum by (le{', service' * by_service}) ({buckets})) > 0"


def findings() -> str:
    # The label node_id is that of the node which reports.
    others = f'p2p_findings{{{CLUSTER},kind!~"cut_off|node_down",service=~"$service|"}}'
    cut_off = f'p2p_findings{{{CLUSTER},kind="cut_off"}} > 0'
    down = f'label_replace({UP} == 0, "kind", "node_down", "", "")'
    unnamed = f'p2p_findings{{{CLUSTER},kind="node_down"}} > 0 unless on () {UP} == 0'
    return f"max by (kind, service) ({others} > 0 or {unnamed}) or max by (kind, node_id) ({cut_off} or {down})"


def drained() -> str:
    series = f'p2p_upstream_drained{{{CLUSTER},service=~"$service(@.*)?"}} > 0'
    # The copy keeps the instances of one node apart, which Prometheus demands.
    copied = f'label_replace({series}, "upstream", "$1", "service", "(.*)")'
    return f'sum by (service) (label_replace({copied}, "service", "$1", "service", "(.*)@.*"))'


def healthy() -> str:
    series = f"p2p_service_healthy_instances{{{SERVICE}}}"
    # Every node lists every service, so a row could end only if no node is scraped.
    known = f"sum by (service) ({series} or 0 * last_over_time({series}[1d]) unless on () {UP} == 1)"
    # Nodes remember the services of retired hosts for a week, although nobody misses those.
    missed = f"p2p_findings{{{SERVICE}}} > 0 or {rate(REQUESTS, 'service')} > 0 or {drained()}"
    # Through a node that is cut off, Prometheus cannot tell what is dead.
    lost = f"{UP} == 0 unless on () ({UP} == 1 unless on () {CONNECTED})"
    return f"{known} > 0 or {known} and on (service) ({missed}) or {known} and on () ({lost})"


SERVICES = [
    stat(
        Value("Success rate", success(), SHARE, SUCCESS),
        "Calls that fail, are denied, or are given up before a response are no success; a 404 is one. "
        "It is 0 if no call is counted while a node is down whose clients called in the last hour.",
        empty="none counted",
    ),
    stat(
        Value("Requests", f"{rate(REQUESTS)} or vector(0)", "reqps"),
        "Each call counts once, when it ends. For TCP, a call is a connection.",
    ),
    stat(
        Value("Latency, p99", latency(0.99), "s"),
        "Without TCP, and the calls that nodes know to be streams or long polls.",
        empty="none counted",
    ),
    stat(ALERTS),
    table(
        "Findings",
        ["kind", "service", "node_id"],
        Value("", findings()),
        about="`p2pctl doctor` has the details, and the fixes.",
        value_texts=FINDINGS,
        height=6,
    ),
    table(
        "Services",
        ["service"],
        Value("healthy instances", healthy(), colours=ZERO_IS_RED),
        Value("success rate", success("service"), SHARE, SUCCESS),
        Value("requests", f"{rate(REQUESTS, 'service')} > 0 or 0 * ({healthy()})", "reqps"),
        Value("p50", latency(0.5, by_service=True), "s"),
        Value("p99", latency(0.99, by_service=True), "s"),
        Value("drained", drained()),
        about="Instances count only on nodes that Prometheus reaches.",
    ),
    graph("Success rate by service", Value("{{service}}", success("service"), SHARE)),
    graph("Calls", Value("{{service}}", busy("p2p_service_requests_total", "service", SERVICE), "reqps")),
    graph("Latency by service, p99", Value("{{service}}", latency(0.99, by_service=True), "s")),
    timeline("Healthy instances", Value("{{service}}", healthy(), colours=ZERO_IS_RED)),
    graph(
        "Responses by code",
        Value("{{code}}", busy("p2p_service_responses_total", "code", SERVICE), "reqps"),
        good="OK",
        bad=["UNAVAILABLE", "INTERNAL", "DEADLINE_EXCEEDED", "HTTP 500", "HTTP 502", "HTTP 503", "HTTP 504"],
    ),
    graph(
        "TCP traffic",
        Value("{{service}} {{direction}}", busy("p2p_service_tcp_bytes_total", "service, direction", SERVICE), "Bps"),
    ),
]

COORDINATORS = f'sum(up{{job="p2p",role="coordinator",{CLUSTER}}}) or vector(0)'
FLEET = [
    stat(Value("Nodes up", f"sum({UP}) or vector(0)", colours=ZERO_IS_RED)),
    stat(Value("Nodes down", f"sum(1 - {UP})", colours=ZERO_IS_GREEN)),
    stat(Value("Coordinators up", COORDINATORS, colours=ZERO_IS_RED)),
    stat(ALERTS),
    table("Alerts", ["alertname", "severity", "service", "node_id"], Value("", FIRING_ALERTS), height=6),
    table(
        "Nodes", ["node_id", "role", "zone", "instance"], Value("up", f'up{{job="p2p",{NODE}}}', colours=ZERO_IS_RED)
    ),
    graph("CPU cores", per_node(rate(f"process_cpu_seconds_total{{{NODE}}}", "node_id"))),
    graph("Resident memory", per_node(f"process_resident_memory_bytes{{{NODE}}}", "bytes")),
    graph("Open files, of the limit", per_node(f"process_open_fds{{{NODE}}} / process_max_fds{{{NODE}}}", SHARE)),
    graph(
        "Concurrent calls, of the limit", per_node(f"p2p_calls_under_way{{{NODE}}} / p2p_calls_limit{{{NODE}}}", SHARE)
    ),
    graph(
        "Refused by limits",
        Value("rate limit, {{class}}", busy("p2p_rate_limited_requests_total", "class"), "reqps"),
        Value("concurrent calls, {{limit}}", busy("p2p_calls_refused_total", "limit")),
    ),
    graph("Retries", Value("{{reason}}", busy("p2p_retries_total", "reason"), "reqps")),
]

GOSSIP = [
    graph(
        "Members that each node sees alive",
        per_node(f'p2p_members{{state="alive",{NODE}}}'),
        about="If running nodes differ for long, the network is partitioned.",
    ),
    graph(
        "Local health",
        per_affected_node("p2p_gossip_local_health"),
        about="0 is healthy, 8 the worst. If it stays high at one node, that node's host or network is the problem.",
    ),
    graph(
        "Records out of sync for",
        per_affected_node("p2p_gossip_difference_seconds", "s"),
        about="Brief spikes after each change are normal. If this lasts for minutes, news does not reach the node.",
    ),
    graph(
        "Clock skew beyond a second",
        Value("{{node_id}}", f"p2p_clock_skew_seconds{{{NODE}}} and abs(p2p_clock_skew_seconds{{{NODE}}}) > 1", "s"),
        about="How far the clocks of other nodes are ahead, in the median. Beyond 60 s, tokens fail.",
    ),
    graph("Dials of other nodes", Value("{{result}}", busy("p2p_peer_dials_total", "result"), "cps"), good="ok"),
    graph("Refused gossip", Value("{{reason}}", busy("p2p_gossip_refused_total", "reason"), "cps")),
]

# As in the alerts, a short-lived certificate is fine until its renewal is late.
LATE_RENEWALS = f"sum(node:p2p_certificate_late:ratio{{{CLUSTER}}} > bool 0.5)"
CA_REMAINING = f"min(node:p2p_ca_certificate_remaining:seconds{{{CLUSTER}}})"
LOST_REVOCATIONS = f"sum(p2p_revocations_incomplete{{{CLUSTER}}})"
TRUST = [
    stat(Value("Overdue renewals", LATE_RENEWALS, colours=ZERO_IS_GREEN), width=8),
    stat(Value("The CA expires in", CA_REMAINING, "s", colours("red", (30 * DAY, "green"))), width=8),
    stat(Value("Nodes that lost revocations", LOST_REVOCATIONS, colours=ZERO_IS_GREEN), width=8),
    table(
        "Certificates",
        ["node_id", "role", "zone"],
        Value("expires in", f"node:p2p_certificate_remaining:seconds{{{NODE}}}", "s"),
    ),
    graph("Authentication failures", Value("{{reason}}", busy("p2p_authentication_failures_total", "reason"), "reqps")),
    graph("Denied requests", Value("{{node_id}}", busy("p2p_authorization_denials_total", "node_id"), "reqps")),
    graph("Refused connections", Value("{{reason}}", busy("p2p_connections_refused_total", "reason"), "cps")),
]


def files() -> dict[str, str]:
    """The JSON of each file. Grafana lists dashboards by title, so these are numbered."""
    cluster = variable("cluster", 'label_values(up{job="p2p"}, cluster_id)', has_all=False)
    node = variable("node", f"label_values({UP}, node_id)")
    service = variable("service", f"label_values(p2p_service_healthy_instances{{{CLUSTER}}}, service)")
    return {
        "service.json": dashboard("p2p-service", "P2P Core 1: services", [cluster, service], SERVICES),
        "fleet.json": dashboard("p2p-fleet", "P2P Core 2: fleet", [cluster, node], FLEET),
        "gossip.json": dashboard("p2p-gossip", "P2P Core 3: gossip", [cluster, node], GOSSIP),
        "trust.json": dashboard("p2p-trust", "P2P Core 4: trust", [cluster, node], TRUST),
    }
