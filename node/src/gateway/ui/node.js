// What the answering node reports about itself: calls, limits, refusals, and events.

// Maximum number of pairs of caller and service listed.
const CALLERS = 50;

// Calls per second, as a line over the time that the page has been open.
function curveOf(values) {
  const top = Math.max(...values, 1);
  const points = values.map((value, at) => `${(at * 100) / (values.length - 1)},${29 - (value * 27) / top}`).join(" ");
  return svg("svg", { viewBox: "0 0 100 30", preserveAspectRatio: "none", class: "curve", "aria-hidden": "true" },
    svg("polygon", { points: `0,30 ${points} 100,30` }), svg("polyline", { points }));
}

function drawNode() {
  const figure = (value, label) => el("div", {}, el("b", {}, value), label);
  const used = (name, limit) => `${count(latest(name))} of ${short(latest(limit))}`;
  const limit = (label, allowed, refused, means) => ({ label, allowed, refused, means });
  const ofClient = (label, name) => {
    const means = (labels) => labels.class === name;
    const most = latest("p2p_rate_limit_requests", means);
    const allowed = most ? `${count(most)}/min, burst ${count(latest("p2p_rate_limit_burst", means))}` : "no limit";
    return limit(label, allowed, "p2p_rate_limited_requests_total", means);
  };
  const refused = ({ refused, means }) => refused && el(rate(refused, means) ? "b.bad" : "span", {}, count(latest(refused, means)));
  const limits = (title, ...rows) => {
    const made = el("table");
    table(made, [[title, "", ({ label }) => label], ["Limit", ".n", ({ allowed }) => allowed], ["Refused", ".n", refused]], rows);
    return made;
  };
  const byLimit = ({ reason }) => ["limit", "address_limit", "opening_limit", "accept"].includes(reason);
  const all = limits("In total",
    limit("Calls in progress", used("p2p_calls_under_way", "p2p_calls_limit"), "p2p_calls_refused_total"),
    limit("Connections", used("p2p_connections", "p2p_connections_limit"), "p2p_connections_refused_total", byLimit),
    limit("Failed handshakes", "–", "p2p_connections_refused_total", (labels) => !byLimit(labels)),
    limit("Open files", used("process_open_fds", "process_max_fds")),
  );
  const each = limits("Per client",
    ofClient("Services", "grpc"),
    ofClient("Generic calls", "rpc"),
    ofClient("Health", "health"),
    ofClient("Metrics", "metrics"),
    ofClient("Other", "default"),
    limit("Failed auth", `${count(latest("p2p_authentication_failures_limit"))}/min`, "p2p_authentication_failures_total"),
  );
  const [memory, cpu] = [latest("process_resident_memory_bytes"), rate("process_cpu_seconds_total")];
  put($("node"),
    el("div.figures", {},
      figure(short(rate("p2p_requests_total", ofUsers)), "calls/s"),
      figure(short(latest("p2p_calls_under_way")), "in flight"),
    ),
    curve.length > 1 ? curveOf(curve) : undefined,
    all,
    each,
    el("p.dim", {}, `${short(memory)}B of memory, ${cpu === undefined ? "" : `${short(cpu * 100)} % of a core, `}up ${span(now() / 1000 - latest("process_start_time_seconds"))}`),
  );
}

// Pairs with denials come first: they are what people look for.
function drawCallers(pairs) {
  if (!pairs?.length) return put($("callers"), el("caption", {}, pairs ? "No calls of user services yet." : "Not shown to you."));
  const refusals = (many) => (many ? el("b.bad", {}, short(many)) : "0");
  table($("callers"), [
    ["Caller", ".id", ({ caller }) => caller],
    ["Service", ".id", ({ service }) => service],
    ["Allowed", ".n", ({ allowed, audited }) => short(allowed + audited)],
    ["Would be denied", ".n.w1", ({ audited }) => refusals(audited)],
    ["Denied", ".n", ({ denied }) => refusals(denied)],
  ], pairs.toSorted((a, b) => b.denied + b.audited - a.denied - a.audited || b.allowed - a.allowed), { limit: CALLERS });
}

const change = ({ from, to }) => [from !== to && from !== "unknown" ? [state(from), " → "] : [], state(to)].flat();

const isOfActiveInstance = (event) => event.kind === "active_instance";

function activeReason({ service, node_id: node, instance, previous, reason }) {
  const active = instance ? `${node}/${instance}` : node;
  return previous ? `${service} moved from ${previous} to ${active}: ${reason}` : `${service} uses ${active}: ${reason}`;
}

function happened(event, withName) {
  const states = isOfActiveInstance(event) ? [state("serving", "active")] : change(event);
  const reason = isOfActiveInstance(event) ? activeReason(event) : event.reason;
  return el("li", {}, el("p", {}, withName ? name(event) : undefined, ...states, ago(event.at)), el("p.dim", {}, reason));
}

