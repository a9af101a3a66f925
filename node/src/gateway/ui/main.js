// Polling, and what is shown when it fails.

// Pause between requests, in milliseconds; the longest one, after repeated failures; and the first one, short so that
// there are rates soon.
const PAUSE = 5_000;
const PAUSE_MAX = 60_000;
const PAUSE_FIRST = 1_500;
// Events that are requested, and state changes among them that are shown.
const EVENTS = 300;
const CHANGES = 50;

// The answering node, as far as it is known.
let by = location.host;
let about = {};
let events = [];
let detail;
let failures = 0;
let answered;
let running = false;
let timer;

async function refresh() {
  clearTimeout(timer);
  if (running || document.hidden) return;
  running = true;
  const looking = hidden;
  const began = performance.now();
  let pause;
  try {
    // First, and alone: viewers who may not see the members see nothing.
    const found = await members();
    const asked = [json("/health?callers&stats"), ask("/metrics").then((answer) => answer.text()), json(`/cluster/events?limit=${EVENTS}`)];
    if (detail?.node) asked.push(json(`/cluster/events?limit=${EVENTS}&node=${encodeURIComponent(detail.node)}`));
    const answers = await Promise.allSettled(asked);
    if (!looking.signal.aborted) show(found, ...answers);
    // A slow node, or one with much data, is asked less often.
    pause = samples.length < 2 ? PAUSE_FIRST : Math.max(PAUSE, 10 * (performance.now() - began));
    [failures, answered] = [0, new Date()];
    $("alarm").hidden = true;
  } catch (error) {
    if (!looking.signal.aborted) pause = fail(error);
  }
  running = false;
  if (looking.signal.aborted) pause = 0;
  if (pause !== undefined && !document.hidden) timer = setTimeout(refresh, pause);
}

// Shows what is wrong, and returns the pause before the next try; undefined if only the viewer can help.
function fail(error) {
  if (error.denied) return lock(error);
  if (!(error instanceof Refusal)) console.error(error);
  const pause = Math.max(error.pause || 0, Math.min(PAUSE_MAX, PAUSE * 2 ** failures++));
  const what = error.status === 0 ? `${by} does not answer: ${error.message}.` : `${by} answers: ${error.message}.`;
  const since = answered ? ` What you see is from ${answered.toLocaleTimeString()}.` : "";
  put($("alarm"), el("p", {}, el("b", {}, what), `${since} Trying again in ${span(pause / 1000)}.`), el("button", { "data-act": "retry" }, "Try now"));
  $("alarm").hidden = false;
  document.body.classList.add("stale");
  [$("health").textContent, $("health").className] = ["unknown", "bad"];
  document.title = `(?) ${$("cluster").textContent}`;
  return pause;
}

function lock(error) {
  // Without a token, the page itself says what to do; otherwise the viewer needs to know what was wrong with it.
  $("refusal").textContent = token || error.status === 403 ? `The node says: ${error.message}.` : "";
  token = "";
  [nodes, events, samples, curve, stats] = [[], [], [], [], undefined];
  $("detail").close();
  $("alarm").hidden = $("shown").hidden = true;
  $("door").hidden = false;
  $("seen").textContent = location.host;
  $("health").textContent = "";
  $("token").focus();
}

function show(found, health, metrics, newest, told) {
  const before = new Map(nodes.map((node) => [node.node_id, node.state]));
  const changed = found.filter((node) => before.size && before.get(node.node_id) !== node.state);
  if (changed.length) $("news").textContent = changed.length > 3 ? `${changed.length} members have changed` : changed.map((node) => `${node.node_id}: ${node.state}`).join(", ");
  nodes = found;
  if (metrics.value) learn(metrics.value);
  if (newest.value) events = newest.value.items.reverse();
  if (told?.value && detail) detail.told = told.value.items.reverse();
  about = health.value ?? about;
  stats = about.stats;
  by = about.cluster?.node_id ?? by;
  document.body.classList.remove("stale");
  $("door").hidden = true;
  $("shown").hidden = false;
  drawHead(about);
  draw();
  const or = (answer, name, drawn) => (answer.status === "rejected" ? put($(name), el("p", {}, `Not shown: ${answer.reason.message}.`)) : drawn());
  or(metrics, "node", drawNode);
  or(health, "callers", () => drawCallers(about.callers));
  or(newest, "events", () => {
    const changes = events.filter(({ from, to }) => from !== to);
    // A stop is announced twice: when it begins, and when it ends.
    const isRepeated = (event, at) => changes.slice(at + 1).find((it) => it.node_id === event.node_id)?.to === "left" && event.to === "left";
    put($("events"), ...changes.filter((event, at) => !isRepeated(event, at)).slice(0, CHANGES).map((event) => happened(event, true)));
  });
}

function drawHead({ status, cluster, reasons = [] }) {
  const findings = stats?.findings ?? reasons.map((what) => ({ what }));
  if (status === "healthy" && stats?.degraded) status = "degraded";
  const title = cluster?.cluster_id ?? "P2P Core";
  document.title = `${findings.length ? `(${findings.length}) ` : ""}${title}`;
  $("cluster").textContent = title;
  $("health").textContent = status ?? "";
  $("health").className = findings.some(isCritical) ? "bad" : (status ?? "");
  $("seen").textContent = `as ${by} sees it, at ${new Date().toLocaleTimeString()}`;
  for (const where of document.querySelectorAll(".by")) where.textContent = by;
  drawFindings(findings);
}

// Redraws everything that depends on known data and the viewer's choices, without a request.
function draw() {
  drawLead();
  drawSums();
  drawMap();
  drawMembers();
  drawServices();
  drawGraph();
  drawListeners();
  if (detail?.service) drawService(detail.service);
  const node = detail && nodes.find((node) => node.node_id === detail.node);
  if (node) drawDetail(node, detail.told, by);
}

function choose() {
  rows = ROWS;
  drawSums();
  drawMembers();
}

function open(node) {
  // The member of an event may have been forgotten since.
  if (!nodes.some((known) => known.node_id === node)) return;
  detail = { node, told: events.filter((event) => event.node_id === node) };
  draw();
  $("detail").showModal();
  refresh();
}

document.addEventListener("click", ({ target }) => {
  const { node, service, filter, sort: key, act } = target.closest("[data-node], [data-service], [data-filter], [data-sort], [data-act]")?.dataset ?? {};
  if (node) return open(node);
  if (service) {
    detail = { service };
    draw();
    return $("detail").showModal();
  }
  if (act === "retry") return refresh();
  if (key) [sort.down, sort.key] = [sort.key === key && !sort.down, key];
  if (filter !== undefined) {
    $("filter").value = filter;
    $("filter").scrollIntoView({ block: "nearest" });
  }
  if (key || filter !== undefined) choose();
});
$("filter").addEventListener("input", choose);
$("more").addEventListener("click", () => {
  rows += MORE;
  drawMembers();
});
$("detail").addEventListener("close", () => (detail = undefined));
$("evidence").addEventListener("submit", (event) => {
  event.preventDefault();
  token = $("token").value.trim();
  $("token").value = "";
  refresh();
});
// A hidden page requests nothing.
document.addEventListener("visibilitychange", () => {
  clearTimeout(timer);
  if (document.hidden) return hidden.abort();
  hidden = new AbortController();
  refresh();
});

// Takes a token from the fragment, which browsers send to no server, and removes it from the address.
function enter() {
  const given = new URLSearchParams(location.hash.slice(1)).get("token");
  if (given !== null) history.replaceState(null, "", location.pathname + location.search);
  token = given ?? token;
  refresh();
}
addEventListener("resize", drawGraph);
addEventListener("hashchange", enter);
enter();
