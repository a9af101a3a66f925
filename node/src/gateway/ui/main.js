// Polling, and what is shown when it fails.

// Pause between requests, in milliseconds; the longest one, after repeated failures; and the first one, short so that
// there are rates soon.
const PAUSE = 5_000;
const PAUSE_MAX = 60_000;
const PAUSE_FIRST = 1_500;
// The age at which the data no longer support a verdict, in milliseconds. It is checked every second.
const AGE_MAX = 13_000;
// Events that are requested, and state changes among them that are shown.
const EVENTS = 300;
const CHANGES = 50;

// The answering node, as far as it is known.
let by = location.host;
let events = [];
// The rows of `p2pctl services stats`; undefined if the viewer may not see them.
let stats;
let detail;
let failures = 0;
// When the last complete set of responses arrived; undefined while no data are shown.
let answered;
// Why the last attempt has failed, and when the next one begins; undefined after a success.
let failure;
let isSigningIn = false;
let running = false;
let timer;

async function refresh() {
  clearTimeout(timer);
  if (running || document.hidden || isSigningIn) return;
  running = true;
  const looking = hidden;
  let pause;
  try {
    const parts = await askForAll();
    if (!looking.signal.aborted) {
      [failures, failure, answered] = [0, undefined, new Date()];
      show(...parts);
    }
    pause = samples.length === 1 ? PAUSE_FIRST : PAUSE;
  } catch (error) {
    if (!looking.signal.aborted) pause = fail(error);
  }
  running = false;
  if (looking.signal.aborted) pause = 0;
  if (pause !== undefined && !document.hidden) timer = setTimeout(refresh, pause);
}

// The arguments of `show`. If one part fails, none is shown, so that everything on the page has the same age.
async function askForAll() {
  // First, and alone: viewers who may not see the members see nothing.
  const found = await members();
  const asked = [json("/health?callers&stats"), ifAllowed(takeSample()), ifAllowed(json(`/cluster/events?limit=${EVENTS}`))];
  if (detail?.node) asked.push(ifAllowed(json(`/cluster/events?limit=${EVENTS}&node=${encodeURIComponent(detail.node)}`)));
  return [found, ...(await Promise.all(asked))];
}

// Shows what is wrong, and returns the pause before the next try; undefined if only the viewer can help.
function fail(error) {
  // Without a token, the form itself says what to do; otherwise the viewer needs to know what was wrong with it.
  if (error.denied) return signIn(token || error.status === 403 ? `The node says: ${error.message}.` : "");
  if (!(error instanceof Refusal)) console.error(error);
  const pause = Math.max(error.pause || 0, Math.min(PAUSE_MAX, PAUSE * 2 ** failures++));
  const what = error.status === 0 ? `${by} does not answer: ${error.message}.` : `${by} answers: ${error.message}.`;
  failure = { what, retryAt: Date.now() + pause };
  drawAlarm();
  return pause;
}

// Withdraws the verdict if the last attempt has failed, or if the data are too old for any reason.
function drawAlarm() {
  const age = answered ? Date.now() - answered : 0;
  const isStale = failure !== undefined || age >= AGE_MAX;
  $("alarm").hidden = !isStale;
  document.body.classList.toggle("stale", isStale);
  if (!isStale) return;
  const old = answered ? ` What you see is ${span(age / 1000)} old, from ${answered.toLocaleTimeString()}.` : "";
  const next = failure && !running ? ` Trying again in ${span((failure.retryAt - Date.now()) / 1000)}.` : "";
  const what = failure?.what ?? `Waiting for ${by}.`;
  // Screen readers announce only the cause, and not each second.
  put($("alarm"), el("p", {}, el("b", { role: "alert" }, what), old + next), el("button", { "data-act": "retry" }, "Try now"));
  // An open dialog covers the alarm, so the style sheet repeats it there.
  $("detail").dataset.alarm = what + old;
  [$("health").textContent, $("health").className] = ["unknown", "bad"];
  document.title = `(?) ${$("cluster").textContent}`;
}

// Forgets the token and all data, and shows the form with the reason `why`.
function signIn(why) {
  isSigningIn = true;
  abandonRequests();
  token = "";
  [nodes, events, samples, curve] = [[], [], [], []];
  stats = answered = failure = undefined;
  $("refusal").textContent = why;
  $("detail").close();
  $("alarm").hidden = $("shown").hidden = true;
  $("door").hidden = false;
  $("seen").textContent = location.host;
  $("health").textContent = "";
  document.title = $("cluster").textContent;
  $("token").focus();
}

function useToken(text) {
  const flaw = flawOf(text);
  if (flaw) return signIn(flaw);
  [token, isSigningIn] = [text, false];
  abandonRequests();
  refresh();
}

function abandonRequests() {
  hidden.abort();
  hidden = new AbortController();
}

function show(found, health, metrics, newest, told) {
  const before = new Map(nodes.map((node) => [node.node_id, node.state]));
  const changed = found.filter((node) => before.size && before.get(node.node_id) !== node.state);
  if (changed.length) $("news").textContent = changed.length > 3 ? `${changed.length} members have changed` : changed.map((node) => `${node.node_id}: ${node.state}`).join(", ");
  nodes = found;
  if (metrics.value) learn(metrics.value);
  if (newest.value) events = newest.value.items.reverse();
  if (told?.value && detail) detail.told = told.value.items.reverse();
  stats = health.stats;
  by = health.cluster?.node_id ?? by;
  $("door").hidden = true;
  $("shown").hidden = false;
  drawAlarm();
  drawHead(health);
  draw();
  drawCallers(health.callers);
  const or = ({ refusal }, name, drawn) => (refusal ? put($(name), el("p", {}, `Not shown: ${refusal}.`)) : drawn());
  or(metrics, "node", drawNode);
  or(newest, "events", () => {
    const changes = events.filter((event) => isOfActiveInstance(event) || event.from !== event.to);
    // A stop is announced twice: when it begins, and when it ends.
    const isRepeated = (event, at) => changes.slice(at + 1).find((it) => it.to && it.node_id === event.node_id)?.to === "left" && event.to === "left";
    put($("events"), ...changes.filter((event, at) => !isRepeated(event, at)).slice(0, CHANGES).map((event) => happened(event, true)));
  });
}

// `status` is that of the answering node. Only the statistics show whether the cluster's calls work. A service is down before
// it has a finding.
function verdictOf(status, hasOutage) {
  if (!stats) return "unknown";
  return stats.degraded || hasOutage ? "degraded" : status;
}

function drawHead({ status, cluster, reasons = [] }) {
  const findings = stats?.findings ?? reasons.map((what) => ({ what }));
  const hasOutage = rowsBy("service").some(isDown);
  const verdict = verdictOf(status, hasOutage);
  const title = cluster?.cluster_id ?? "P2P Core";
  const mark = stats ? findings.length || (hasOutage && "!") : "?";
  document.title = mark ? `(${mark}) ${title}` : title;
  $("cluster").textContent = title;
  $("health").textContent = verdict;
  $("health").className = hasOutage || findings.some(isCritical) ? "bad" : verdict;
  $("limited").hidden = stats !== undefined;
  $("seen").textContent = `as ${by} sees it, at ${answered.toLocaleTimeString()}`;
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
  drawDenials();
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
  if (act === "sign-in") return signIn("");
  if (key) [sort.down, sort.key] = [sort.key === key && !sort.down, key];
  if (filter !== undefined) {
    $("filter").value = filter;
    $("filter").scrollIntoView({ block: "nearest" });
  }
  if (key || filter !== undefined) choose();
});
$("filter").addEventListener("input", choose);
$("service-filter").addEventListener("input", draw);
$("more").addEventListener("click", () => {
  rows += MORE;
  drawMembers();
});
// This event does not bubble.
$("problems").addEventListener("toggle", rememberFolding, { capture: true });
$("detail").addEventListener("close", () => (detail = undefined));
$("evidence").addEventListener("submit", (event) => {
  event.preventDefault();
  const text = $("token").value.trim();
  $("token").value = "";
  useToken(text);
});
// A hidden page requests nothing.
document.addEventListener("visibilitychange", () => {
  clearTimeout(timer);
  abandonRequests();
  drawAlarm();
  refresh();
});

// Takes a token from the fragment, which browsers send to no server, and removes it from the address.
function enter() {
  const given = new URLSearchParams(location.hash.slice(1)).get("token");
  if (given === null) return refresh();
  history.replaceState(null, "", location.pathname + location.search);
  useToken(given.trim());
}
setInterval(drawAlarm, 1000);
addEventListener("resize", drawGraph);
addEventListener("hashchange", enter);
enter();
