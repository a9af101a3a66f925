// The services of the whole cluster over the last minute: table, denied calls, and details of one.

// Maximum number of instances named in a service's row.
const INSTANCES = 4;
// Maximum number of rows in the table of denials, and in a table of details.
const DETAILS = 40;
// The instance of the calls that have reached none.
const NOWHERE = "(none)";

const rowsBy = (by, service) => (stats?.rows ?? []).filter((row) => row.by === by && (!service || row.service === service));
// A call that got no answer has failed, but may have no status.
const errorCount = (row) => Math.max(row.failed, Object.values(row.errors).reduce((all, many) => all + many, 0));
const shareOf = (part, calls) => Math.min(1, part / (calls || 1));
const percent = (share) => (share > 0 && share < 0.01 ? "< 1 %" : `${Math.round(share * 100)} %`);
const problem = (row, text = row.problem) => state(row.problem === "slow" ? "suspect" : "down", text);
const denials = (row) => (row.errors.PERMISSION_DENIED ?? 0) + (row.errors.UNAUTHENTICATED ?? 0);
const isDenied = (row) => row.by === "caller" && row.calls > 0 && denials(row) >= row.calls;
const isExpected = (node) => !node.evicted && (node.state !== "left" || node.absent_at);
const findingOf = (service) => stats?.findings.find((finding) => finding.subject === service);
const isLost = (node) => node.state === "down" || (node.state === "left" && findingOf(node.node_id));
const isDown = (row) => row?.problem === "down";
// An inactive instance is healthy, but gets no calls: its service has one active instance.
const getsCalls = (instance) => instance.state === "serving" && !instance.inactive;
const isServed = ({ instances }) => instances.some(getsCalls);
const isCutOff = () => stats?.findings.some((finding) => finding.check === "cut_off");

// What can be wrong with a service: [tone, words, test]. The first that applies decides both its row and the tile.
const SERVICE_TROUBLES = [
  ["down", "unreachable from here", (it) => it.hasLostHost && !isServed(it) && isCutOff()],
  ["down", "down or failing", (it) => isDown(it.row) || isCritical(findingOf(it.service))],
  ["suspect", "degraded", (it) => findingOf(it.service) || (isServed(it) && it.hasLostHost)],
  ["suspect", "out of service", (it) => !isServed(it)],
];

// The tone of a service's trouble; undefined if it has none.
const troubleOf = (service) => SERVICE_TROUBLES.find(([, , applies]) => applies(service))?.[0];

// The rows of the callers whose service is down. A pool's connections stay open, so such a caller may have no failed call.
function affectedCallers() {
  const down = new Set(rowsBy("service").filter(isDown).map((row) => row.service));
  return new Set(rowsBy("caller").filter((row) => down.has(row.service) && row.calls + row.in_flight > 0 && !isDenied(row)));
}

// Columns for whatever has a row; `of` finds it.
function figures(of) {
  const column = (title, kind, show) => [title, kind, (item) => (of(item) ? show(of(item)) : "–")];
  const statuses = (row) => Object.entries(row.errors).map(([status, many]) => `${status} ${count(many)}`).join(", ");
  return [
    column("Calls/s", ".n.w1", (row) => short(row.calls_per_second)),
    column("Errors", ".n", (row) => el(row.failed ? "b.bad" : "span", { title: statuses(row) }, percent(shareOf(errorCount(row), row.calls)))),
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
  // Figures change with every round, so they must not decide the order.
  const isWell = (it) => !findingOf(it.service) && !isDown(it.row);
  return [...found.values()].sort((a, b) => isWell(a) - isWell(b) || byName(a.service, b.service));
}

// Why an instance does not simply serve, and for how long. One without a problem in the statistics is a standby, or drained.
function instanceState(row) {
  const lasted = row.state_seconds === undefined ? "" : ` for ${span(row.state_seconds)}`;
  if (row.problem) return problem(row, row.problem + lasted);
  if (row.inactive) return state("suspect", "inactive");
  const text = row.state.replace("_", " ") + lasted;
  if (!row.by || row.state === "excluded") return state(row.state, text);
  const isForgotten = row.state === "draining" && stats.findings.some((it) => it.check === "instance_drained" && it.subject === row.service);
  return state(isForgotten ? "suspect" : "left", text);
}

// The mark of a service's active instance; undefined for any other instance.
const activeMark = (row) => row.active_since && el("span.state.serving", {}, "active for ", ago(row.active_since));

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
  const isWell = (row) => getsCalls(row) && !row.problem;
  const instance = (row) => el("span.provider", {}, row.name, isWell(row) ? activeMark(row) : instanceState(row));
  const serving = (it) => {
    const tone = troubleOf(it) ?? (stats ? "alive" : "unknown");
    return it.instances.length ? state(tone, `${it.instances.filter(isWell).length} of ${it.instances.length}`) : "–";
  };
  const affected = Map.groupBy(affectedCallers(), (row) => row.service);
  const outage = (row) => {
    const callers = affected.has(row.service) ? `; ${plural(affected.get(row.service).length, "caller")} affected` : "";
    return el("p", {}, problem(row), el("span.dim", {}, " ", ...withCode(row.why), callers));
  };
  // A reason without a problem says that the failures in the row are over.
  const recovery = (row) => (row?.why && !row.problem ? el("p.dim", {}, row.why) : undefined);
  table($("services"), [
    ["Service", ".id", ({ service, row }) => [el("button.link", { "data-service": service }, service), isDown(row) ? outage(row) : recovery(row)]],
    [stats ? "Healthy" : "Serving", "", serving],
    ...figures(({ row }) => row),
    ["Instances", ".w2", ({ instances }) => [
      ...instances.toSorted((a, b) => !a.active_since - !b.active_since || isWell(a) - isWell(b) || byName(a.name, b.name)).slice(0, INSTANCES).map(instance),
      instances.length > INSTANCES ? `and ${count(instances.length - INSTANCES)} more` : undefined,
    ]],
  ], services);
}

// The denials of a caller at each entry node. Those beyond the nodes that the row names have no `entry_node`.
function denialsOf(row) {
  const named = row.denials ?? [];
  const rest = (row.denied ?? 0) - named.reduce((all, denial) => all + denial.calls, 0);
  return [...named, ...(rest > 0 ? [{ calls: rest }] : [])].map((denial) => ({ ...denial, row }));
}

const denialText = (denial) => (denial.entry_node ? [`at ${denial.entry_node}: `, ...withCode(denial.reason)] : ["at other nodes"]);

function drawDenials() {
  const denied = filteredDenials().sort((a, b) => b.calls - a.calls);
  const order = (a, b) => byName(a.row.name, b.row.name) || byName(a.row.service, b.row.service)
    || !a.entry_node - !b.entry_node || byName(a.entry_node, b.entry_node);
  $("denials-section").hidden = !denied.length;
  table($("denials"), [
    ["Caller", ".id", ({ row }) => row.name],
    ["Service", ".id", ({ row }) => row.service],
    ["Denied", ".n", ({ calls }) => short(calls)],
    ["Entry node and reason", ".reason", denialText],
  ], denied, { limit: DETAILS, order });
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
  const isWell = getsCalls(instance) && !instance.problem;
  const why = instance.problem ? el("span.dim", {}, ` ${instance.why}`) : undefined;
  return [instance.name, el("p", {}, isWell ? (activeMark(instance) ?? state("serving")) : instanceState(instance), why)];
}

// The name of a caller or a method, with what is wrong with its calls.
function rowCell(row, isAffected) {
  const cell = [row.name];
  if (isAffected) cell.push(el("p", {}, state("down", "affected"), el("span.dim", {}, " the service is down")));
  if (row.problem) cell.push(el("p", {}, problem(row), el("span.dim", {}, ` ${row.why}`)));
  for (const denial of denialsOf(row)) {
    cell.push(el("p", {}, state("down", `${count(denial.calls)} denied`), el("span.dim", {}, " ", ...denialText(denial))));
  }
  if (!row.denied && isDenied(row)) cell.push(el("p", {}, state("down", "denied")));
  return cell;
}

function drawService(service) {
  const part = (title, items, cell, rowOf, isTroubled) => {
    const made = el("table");
    const order = (a, b) => isTroubled(b) - isTroubled(a) || byName(a.name, b.name);
    table(made, [[title, ".id", cell], ...figures(rowOf)], items, { limit: DETAILS, order });
    return made;
  };
  const affected = affectedCallers();
  const hasProblem = (row) => Boolean(row.problem);
  const isTroubled = (instance) => instance.name !== NOWHERE && (!getsCalls(instance) || Boolean(instance.problem));
  const instances = instancesOf(service).sort((a, b) => isTroubled(b) - isTroubled(a));
  put($("detail"),
    el("form", { method: "dialog" }, el("h2", { id: "detail-title" }, service), el("button", { "aria-label": "Close" }, "✕")),
    part("Instance", instances, instanceCell, ({ row }) => row, isTroubled),
    part("Caller", rowsBy("caller", service), (row) => rowCell(row, affected.has(row)), (row) => row, hasProblem),
    part("Method", rowsBy("method", service), rowCell, (row) => row, hasProblem),
    /^[\w.*-]+$/.test(service) ? el("pre", {}, `p2pctl services stats '${service}'`) : undefined,
  );
}
