// The services of the whole cluster over the last minute: table, graph of callers, denied calls, and details of one.

// Maximum number of instances named in a service's row.
const INSTANCES = 4;
// Maximum number of edges in the graph, and of rows in a table of details. The worst come first.
const EDGES = 40;
// The height of a row of the graph, and the usual width of a letter in it, in pixels.
const LINE = 24;
const LETTER = 7;
// The instance of the calls that have reached none.
const NOWHERE = "(none)";

const rowsBy = (by, service) => (stats?.rows ?? []).filter((row) => row.by === by && (!service || row.service === service));
const errorShare = (row) => Object.values(row.errors).reduce((all, many) => all + many, 0) / (row.calls || 1);
const percent = (share) => (share > 0 && share < 0.01 ? "< 1 %" : `${Math.round(share * 100)} %`);
const problem = (row, text = row.problem) => state(row.problem === "slow" ? "suspect" : "down", text);
const denials = (row) => (row.errors.PERMISSION_DENIED ?? 0) + (row.errors.UNAUTHENTICATED ?? 0);
const isDenied = (row) => row.by === "caller" && row.calls > 0 && denials(row) === row.calls;
const isExpected = (node) => !node.evicted && (node.state !== "left" || node.absent_at);
const findingOf = (service) => stats?.findings.find((finding) => finding.subject === service);
const isLost = (node) => node.state === "down" || (node.state === "left" && findingOf(node.node_id));

// Columns for whatever has a row; `of` finds it.
function figures(of) {
  const column = (title, kind, show) => [title, kind, (item) => (of(item) ? show(of(item)) : "–")];
  const statuses = (row) => Object.entries(row.errors).map(([status, many]) => `${status} ${count(many)}`).join(", ");
  return [
    column("Calls/s", ".n.w1", (row) => short(row.calls_per_second)),
    column("Errors", ".n", (row) => el(row.failed ? "b.bad" : "span", { title: statuses(row) }, percent(errorShare(row)))),
    column("p50", ".n.w2", (row) => duration(row.p50_seconds)),
    column("p99", ".n", (row) => duration(row.p99_seconds)),
    ...(stats?.rows.some((row) => row.tcp) ? [column("Bytes/min", ".n.w1", (row) => (row.tcp ? `${short(row.request_bytes + row.response_bytes)}B` : "–"))] : []),
    column("In flight", ".n.w2", (row) => count(row.in_flight)),
  ];
}

// Each service with its instances. Members that are not alive publish none, but are what people look for.
function allServices() {
  const found = new Map(rowsBy("service").map((row) => [row.service, { service: row.service, row, instances: [] }]));
  const published = Map.groupBy(rowsBy("instance").filter((row) => row.state), (row) => `${row.service} ${row.name.split("/")[0]}`);
  for (const node of nodes.filter(isExpected)) {
    for (const service of node.services) {
      if (!found.has(service)) found.set(service, { service, instances: [] });
      const own = node.state === "alive" && published.get(`${service} ${node.node_id}`);
      found.get(service).instances.push(...(own || [{ name: node.node_id, state: serves(node, service) }]));
      if (isLost(node)) found.get(service).hasLostHost = true;
    }
  }
  // The service of an ephemeral host that has left has only its finding.
  for (const { check, subject: service } of stats?.findings ?? []) {
    if (check === "no_provider" && !found.has(service)) found.set(service, { service, instances: [] });
  }
  const rank = ({ service }) => (findingOf(service) ? 0 : 1);
  return [...found.values()].sort((a, b) => rank(a) - rank(b) || (rank(a) && byName(a.service, b.service)));
}

// The services whose name, or the name of one of whose instances, has each word of the filter.
function filteredServices() {
  const asked = $("service-filter").value.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = ({ service, instances }) => {
    const names = [service, ...instances.map((instance) => instance.name)].join(" ").toLowerCase();
    return asked.every((word) => names.includes(word));
  };
  return allServices().filter(matches);
}

// The rows of the callers of those services.
function filteredCallers() {
  const shown = new Set(filteredServices().map(({ service }) => service));
  return rowsBy("caller").filter((row) => shown.has(row.service));
}

// Why an instance does not simply serve, and for how long. One without a problem in the statistics is a standby, or drained.
function instanceState(row) {
  const lasted = row.state_seconds === undefined ? "" : ` for ${span(row.state_seconds)}`;
  if (row.problem) return problem(row, row.problem + lasted);
  const text = row.state.replace("_", " ") + lasted;
  if (!row.by) return state(row.state, text);
  const isForgotten = row.state === "draining" && stats.findings.some((it) => it.check === "instance_drained" && it.subject === row.service);
  return state(isForgotten ? "suspect" : "left", text);
}

function drawServices() {
  const services = filteredServices();
  const missing = Object.keys(stats?.missing ?? {});
  $("scope").textContent = !stats ? "their calls are not shown to you"
    : `whole cluster, last minute${missing.length ? `, without the calls that entered at ${missing.slice(0, 5).join(", ")}${missing.length > 5 ? ` and ${missing.length - 5} more` : ""}` : ""}`;
  if (!services.length && $("service-filter").value) return put($("services"), el("caption", {}, "No service matches the filter."));
  if (!services.length) {
    const how = "p2pctl services register NAME --upstream URL";
    return put($("services"), el("caption", {}, "None yet. ", el("code", {}, how), " adds one."));
  }
  const isWell = (row) => row.state === "serving" && !row.problem;
  const instance = (row) => el("span.provider", {}, row.name, isWell(row) ? undefined : instanceState(row));
  const serving = ({ service, instances, hasLostHost }) => {
    const well = instances.filter(isWell).length;
    const tone = { critical: "down", warning: "suspect" }[findingOf(service)?.severity] ?? (!well ? "down" : hasLostHost ? "suspect" : stats ? "alive" : "unknown");
    return instances.length ? state(tone, `${well} of ${instances.length}`) : "–";
  };
  table($("services"), [
    ["Service", ".id", ({ service }) => el("button.link", { "data-service": service }, service)],
    [stats ? "Healthy" : "Serving", "", serving],
    ...figures(({ row }) => row),
    ["Instances", ".w2", ({ instances }) => [
      ...instances.toSorted((a, b) => isWell(a) - isWell(b) || byName(a.name, b.name)).slice(0, INSTANCES).map(instance),
      instances.length > INSTANCES ? `and ${count(instances.length - INSTANCES)} more` : undefined,
    ]],
  ], services);
}

// Where a caller's calls were denied, and why.
const denialOf = ({ denial }) => [`at ${denial.entry_node}: `, ...withCode(denial.reason)];

function drawDenials() {
  const denied = filteredCallers().filter((row) => row.denial).sort((a, b) => b.denied - a.denied);
  $("denials-section").hidden = !denied.length;
  table($("denials"), [
    ["Caller", ".id", (row) => row.name],
    ["Service", ".id", (row) => row.service],
    ["Denied", ".n", (row) => short(row.denied)],
    ["Entry node and reason", ".reason", denialOf],
  ], denied, { limit: EDGES });
}

function drawListeners() {
  $("listeners-section").hidden = !stats;
  if (!stats?.listeners?.length) {
    return put($("listeners"), el("caption", {}, "None yet. ", el("code", {}, "p2pctl listeners add NAME --listen PORT"), " adds one."));
  }
  const providers = (row) => !row.provider_count ? state("down", "none")
    : row.providers.slice(0, INSTANCES).join(", ") + (row.provider_count > INSTANCES ? ` and ${count(row.provider_count - INSTANCES)} more` : "");
  table($("listeners"), [
    ["Address", ".id", (row) => row.listen],
    ["Service", ".id", (row) => [row.namespace, row.service || "*"].filter(Boolean).join(".")],
    ["Protocol", ".w2", (row) => row.protocol],
    ["Providers", ".w1", providers],
    ["Connections", ".n.w1", (row) => (row.open && !row.lacks_address ? count(row.connections) : state("down", row.open ? "no address" : "not open"))],
    ["Refused", ".n.w1", (row) => short(row.refusals)],
    ["Last refusal", ".reason", ({ last_refusal: last }) => (last ? [ago(last.time), " ago: ", ...withCode(last.reason)] : "–")],
  ], stats.listeners);
}

// A name in at most `letters` letters. Either of its ends may be what tells it from others.
function fitted(name, letters) {
  const bare = name.length > letters ? name.replace(/^workload:/, "") : name;
  const half = Math.floor((letters - 1) / 2);
  return bare.length > letters ? `${bare.slice(0, half)}…${bare.slice(-half)}` : bare;
}

// Callers on the left, services on the right.
function drawGraph() {
  const all = filteredCallers();
  const edges = all.slice(0, EDGES);
  $("graph-section").hidden = !edges.length;
  $("graph-omitted").hidden = all.length <= EDGES;
  $("graph-omitted").textContent = `This leaves out ${count(all.length - EDGES)} of ${count(all.length)} pairs of caller and service, those with the fewest errors. Filter the services to see them.`;
  const [callers, services] = ["name", "service"].map((key) => [...new Set(edges.map((edge) => edge[key]))].sort(byName));
  const height = LINE * Math.max(callers.length, services.length);
  const middle = Math.max(140, Math.min(380, $("graph").clientWidth / 2));
  // Lines run from `start` to `end`; names are cut to the space beside them.
  const start = Math.min(280, middle - 32);
  const [end, letters] = [2 * middle - start, Math.floor((start - 8) / LETTER)];
  const y = (names, name) => ((names.indexOf(name) + 0.5) * height) / names.length;
  const label = (names, x, anchor) => (name) =>
    svg("text", { x, y: y(names, name), "text-anchor": anchor }, fitted(name, letters));
  const line = (edge) => {
    const [from, to] = [y(callers, edge.name), y(services, edge.service)];
    const title = `${edge.name} → ${edge.service}: ${short(edge.calls_per_second)} calls/s${isDenied(edge) ? ", all denied" : edge.problem ? `, ${edge.why}` : ""}`;
    const kind = isDenied(edge) ? "denied" : !edge.problem ? "" : edge.problem === "slow" ? "suspect" : "down";
    const width = 1.5 + Math.log10(1 + edge.calls_per_second);
    return svg("path", { d: `M${start},${from} C${middle},${from} ${middle},${to} ${end},${to}`, class: kind, "stroke-width": width }, svg("title", {}, title));
  };
  const denial = (edge) => svg("text", { x: middle, y: (y(callers, edge.name) + y(services, edge.service)) / 2, class: "denial" }, "✕ denied");
  put($("graph"), svg("svg", { viewBox: `0 0 ${2 * middle} ${height}`, role: "img", "aria-label": "Who calls whom; each service's details list its callers" },
    ...edges.toReversed().map(line), ...edges.filter(isDenied).map(denial), ...callers.map(label(callers, start - 8, "end")), ...services.map(label(services, end + 8, "start"))));
}

// The instances of `service`: those that are published, then any other that has had calls. Each has its `row`, if there is one.
function instancesOf(service) {
  const rows = new Map(rowsBy("instance", service).map((row) => [row.name, row]));
  const published = allServices().find((known) => known.service === service)?.instances ?? [];
  const found = published.map((instance) => ({ ...instance, row: rows.get(instance.name) }));
  for (const [name, row] of rows) {
    if (published.some((instance) => instance.name === name)) continue;
    const host = nodes.find((node) => node.node_id === name.split("/")[0]);
    found.push({ name, row, state: host && host.state !== "alive" ? host.state : "removed" });
  }
  return found;
}

function instanceCell(instance) {
  if (instance.name === NOWHERE) return el("span.dim", {}, "calls that reached no instance");
  const isWell = instance.state === "serving" && !instance.problem;
  const why = instance.problem ? el("span.dim", {}, ` ${instance.why}`) : undefined;
  return [instance.name, el("p", {}, isWell ? state("serving") : instanceState(instance), why)];
}

// The name of a caller or a method, with what is wrong with its calls.
function rowCell(row) {
  const cell = [row.name];
  if (row.problem) cell.push(el("p", {}, problem(row), el("span.dim", {}, ` ${row.why}`)));
  if (row.denial) cell.push(el("p", {}, state("down", `${count(row.denied)} denied`), el("span.dim", {}, " ", ...denialOf(row))));
  else if (isDenied(row)) cell.push(el("p", {}, state("down", "denied")));
  return cell;
}

function drawService(service) {
  const part = (title, items, cell, rowOf) => {
    const made = el("table");
    table(made, [[title, ".id", cell], ...figures(rowOf)], items, { limit: EDGES });
    return made;
  };
  const isTroubled = (instance) => instance.name !== NOWHERE && (instance.state !== "serving" || Boolean(instance.problem));
  const instances = instancesOf(service).sort((a, b) => isTroubled(b) - isTroubled(a));
  put($("detail"),
    el("form", { method: "dialog" }, el("h2", { id: "detail-title" }, service), el("button", { "aria-label": "Close" }, "✕")),
    part("Instance", instances, instanceCell, ({ row }) => row),
    part("Caller", rowsBy("caller", service), rowCell, (row) => row),
    part("Method", rowsBy("method", service), rowCell, (row) => row),
    /^[\w.*-]+$/.test(service) ? el("pre", {}, `p2pctl rpc tap '${service}' --errors`) : undefined,
  );
}
