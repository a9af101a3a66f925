// The members: totals, map, table, and details of one.

// Members shown before more are requested.
const ROWS = 25;
// Members added by each request for more.
const MORE = 100;
// Maximum number of members that each get a place on the map; beyond it, only those that are not alive do.
const PLACES = 2000;
// Maximum number of members for which the map shows names.
const NAMED = 48;
const STATES = ["down", "suspect", "alive", "left"];

let nodes = [];
let rows = ROWS;
const sort = { key: "state", down: false };

// Whole days until a certificate expires.
const days = (node) => Math.floor((Date.parse(node.cert_expires_at) - now()) / 86_400_000);
const standing = (node) => (node.evicted ? "evicted" : node.state);
// The state of a service at a node.
const serves = (node, service) => (node.state === "alive" ? (node.service_states?.[service] ?? "serving") : node.state);

// The words that the filter searches.
function words(node) {
  const labels = Object.entries(node.labels).map(([name, value]) => `${name}=${value}`);
  const facts = [`state=${standing(node)}`, `role=${node.role}`, `zone=${node.zone}`, `version=${node.version}`];
  const services = node.services.map((service) => `service=${service}`);
  return [node.node_id, ...facts, ...labels, ...services, ...node.addresses].map((word) => word.toLowerCase());
}

const KEYS = {
  name: (node) => node.node_id,
  state: (node) => STATES.indexOf(node.state),
  role: (node) => node.role,
  zone: (node) => node.zone,
  version: (node) => node.version,
  rtt: (node) => node.rtt_ms ?? Infinity,
  change: (node) => -Date.parse(node.last_change),
  days,
  services: (node) => -node.services.length,
};
const byName = new Intl.Collator("en", { numeric: true }).compare;

function chosen() {
  const all = nodes.map((node) => [node, words(node)]);
  // zone=eu-1 does not match zone=eu-10, but zone=eu, typed halfway, matches both.
  const means = (asked) => {
    const whole = asked.includes("=") && all.some(([, known]) => known.includes(asked));
    return whole ? (known) => known.includes(asked) : (known) => known.some((word) => word.includes(asked));
  };
  const tests = $("filter").value.toLowerCase().split(/\s+/).filter(Boolean).map(means);
  const found = all.filter(([, known]) => tests.every((test) => test(known))).map(([node]) => node);
  const key = KEYS[sort.key];
  const order = (a, b) => (typeof a === "string" ? byName(a, b) : a === b ? 0 : a - b);
  const keyed = found.map((node) => [key(node), node]);
  keyed.sort(([a, one], [b, other]) => (sort.down ? order(b, a) : order(a, b)) || byName(one.node_id, other.node_id));
  return keyed.map(([, node]) => node);
}

const name = (node) => el("button.link", { "data-node": node.node_id }, node.node_id);

const path = (node) => (node.via ? `via ${node.via.join(", ")}` : node.outbound_only && !node.local_address ? "no relay" : "direct");

function left(node) {
  const many = days(node);
  return el(many < 7 ? "b.bad" : "span", { title: `expires ${new Date(node.cert_expires_at).toLocaleString()}` }, many < 0 ? "expired" : `${count(many)}d`);
}

function drawMembers() {
  const found = chosen();
  table($("members"), [
    ["Node", ".id", name, "name"],
    ["State", "", (node) => state(standing(node)), "state"],
    ["Role", ".w2", (node) => node.role, "role"],
    ["Zone", ".w2", (node) => node.zone || "–", "zone"],
    ["Address", ".w3", (node) => [node.addresses[0], node.via && path(node)].filter(Boolean).join(" ") || "–"],
    ["Version", ".w3", (node) => node.version, "version"],
    ["RTT", ".n", (node) => (node.rtt_ms == null ? "–" : `${node.rtt_ms.toFixed(1)} ms`), "rtt"],
    ["Changed", ".n", (node) => ago(node.last_change), "change"],
    ["Cert", ".n.w1", left, "days"],
    ["Services", ".list.w2", (node) => node.services.join(", ") || "–", "services"],
  ], found.slice(0, rows), { sort });
  $("count").textContent = found.length < nodes.length ? `${count(found.length)} of ${count(nodes.length)}` : count(nodes.length);
  $("more").hidden = found.length <= rows;
  $("more").textContent = `Show ${count(Math.min(MORE, found.length - rows))} more`;
}

function drawSums() {
  const of = (word) => nodes.filter((node) => node.state === word).length;
  const figure = (value, label, filter, kind = "") =>
    el(`button${value ? kind : ".none"}`, { "data-filter": filter, "aria-pressed": filter === $("filter").value }, el("b", {}, count(value)), label);
  const coordinators = nodes.filter((node) => node.role === "coordinator" && node.state === "alive").length;
  put($("sums"),
    figure(nodes.length, nodes.length === 1 ? "member" : "members", ""),
    figure(of("alive"), "alive", "state=alive", ".alive"),
    figure(of("suspect"), "suspect", "state=suspect", ".suspect"),
    figure(of("down"), "down", "state=down", ".down"),
    figure(of("left"), "left", "state=left"),
    figure(coordinators, coordinators === 1 ? "coordinator" : "coordinators", "role=coordinator"),
  );
}

// A block for each zone, coordinators first. Its heading says in words what the places show, and filters the table, so that
// nobody depends on seeing or hitting a place.
function drawMap() {
  const zones = Map.groupBy(nodes, (node) => node.zone);
  const crowded = nodes.length > PLACES;
  const place = (node) =>
    el(`i.${node.state}.${node.role}`, { "data-node": node.node_id, title: `${node.node_id}: ${node.role}, ${standing(node)}` }, nodes.length <= NAMED ? node.node_id : undefined);
  const blocks = [...zones].sort(([a], [b]) => byName(a, b)).map(([zone, all]) => {
    const unwell = all.filter((node) => node.state !== "alive");
    const shown = (crowded ? unwell.slice(0, PLACES) : all).toSorted((a, b) => byName(a.role, b.role) || byName(a.node_id, b.node_id));
    const troubles = ["suspect", "down"].map((word) => [all.filter((node) => node.state === word).length, word]).filter(([many]) => many);
    const heading = el("p", {},
      zone ? el("button.link", { "data-filter": `zone=${zone}` }, zone) : "no zone",
      el("span.dim", {}, ` ${[plural(all.length, "member"), ...troubles.map(([many, word]) => `${count(many)} ${word}`)].join(", ")}`),
    );
    return el("div", {}, heading, el("div.places", { "aria-hidden": "true" }, ...shown.map(place)));
  });
  $("map").className = nodes.length <= NAMED ? "named" : "";
  put($("map"), ...blocks);
}

// The details of a member. `told` are the events that the answering node has of it.
function drawDetail(node, told, by) {
  const fact = (label, ...value) => [el("dt", {}, label), el("dd", {}, ...value)];
  const addresses = node.addresses.flatMap((address, at) => {
    const url = URL.parse(`${location.protocol}//${address}/ui`);
    return at || !url || node.state !== "alive" ? [`${address} `] : [`${address} `, el("a", { href: url.href, rel: "noreferrer" }, "its page"), " "];
  });
  const many = (items, show) => (items.length ? items.map((item) => el("p", {}, ...[show(item)].flat())) : ["–"]);
  put($("detail"),
    el("form", { method: "dialog" }, el("h2", { id: "detail-title" }, node.node_id), state(standing(node)), el("button", { "aria-label": "Close" }, "✕")),
    el("dl", {},
      ...fact("In this state", "for ", ago(node.last_change)),
      ...fact("Role", node.role),
      ...fact("Zone", node.zone || "–"),
      ...fact("Address", ...addresses),
      ...fact("Path", path(node), node.outbound_only ? " (outbound-only)" : undefined),
      ...fact("Version", node.version),
      ...fact("Round trip", node.rtt_ms == null ? `never measured by ${by}` : `${node.rtt_ms.toFixed(1)} ms from ${by}`),
      ...fact("Certificate", left(node), ` left, until ${new Date(node.cert_expires_at).toLocaleString()}`),
      ...fact("Epoch", String(node.epoch)),
      ...fact("Labels", ...many(Object.entries(node.labels), ([label, value]) => [`${label} = `, el("bdi", {}, value)])),
      ...fact("Services", ...many(node.services, (service) => [`${service} `, state(serves(node, service), serves(node, service).replace("_", " "))])),
    ),
    el("h3", {}, `What ${by} knows about it`),
    el("ol", {}, ...told.map((event) => happened(event))),
    el("pre", {}, `p2pctl cluster why ${node.node_id}`),
  );
}

