// Who calls whom: callers on the left, services on the right.

// Maximum number of edges.
const EDGES = 40;
// The height of a row, and the usual width of a letter, in pixels.
const LINE = 24;
const LETTER = 7;

// A name in at most `letters` letters. Either of its ends may be what tells it from others.
function fitted(name, letters) {
  const bare = name.length > letters ? name.replace(/^workload:/, "") : name;
  const half = Math.floor((letters - 1) / 2);
  return bare.length > letters ? `${bare.slice(0, half)}…${bare.slice(-half)}` : bare;
}

// Splits a name after punctuation, and where a capital letter or a number begins.
const partsOf = (name) => name.split(/(?<=[^A-Za-z0-9])|(?<=[a-z])(?=[A-Z0-9])/);

// Like `fitted`, but it first drops the parts that all `alike` names have. The first part goes last.
function withoutShared(name, alike, letters) {
  const parts = partsOf(name.replace(/^workload:/, ""));
  const others = alike.map(partsOf);
  const text = () => parts.join("").replace(/…+/g, "…");
  const [first, ...later] = parts.keys();
  for (const at of [...later, first]) {
    if (text().length <= letters) break;
    if (others.every((other) => other.includes(parts[at]))) parts[at] = "…";
  }
  return fitted(text(), letters);
}

// A label of at most `letters` letters for each name. Labels that would still be equal get numbers.
function labelsOf(names, letters) {
  const labels = new Map();
  for (const [label, alike] of Map.groupBy(names, (name) => fitted(name, letters))) {
    for (const name of alike) labels.set(name, alike.length > 1 ? withoutShared(name, alike, letters) : label);
  }
  for (const [label, alike] of Map.groupBy(names, (name) => labels.get(name))) {
    if (alike.length === 1) continue;
    for (const name of alike) labels.set(name, `${fitted(label, letters - 4)} #${names.indexOf(name) + 1}`);
  }
  return labels;
}

// The class of an edge, and what is wrong with its calls.
function lookOf(edge, affected) {
  if (isDenied(edge)) return { kind: "denied", remark: ", all denied" };
  if (affected.has(edge)) return { kind: "down", remark: ", affected: the service is down" };
  if (edge.problem) return { kind: edge.problem === "slow" ? "suspect" : "down", remark: `, ${edge.why}` };
  return { kind: "", remark: "" };
}

// The edges that are drawn. The busiest keep half of the places, and those in trouble come first for the other half.
function chosenEdges(all, isTroubled) {
  const load = (edge) => edge.calls + edge.in_flight;
  const byNames = (a, b) => byName(a.name, b.name) || byName(a.service, b.service);
  const rest = all.toSorted((a, b) => load(b) - load(a) || byNames(a, b));
  const busiest = rest.splice(0, EDGES / 2);
  rest.sort((a, b) => isTroubled(b) - isTroubled(a));
  // Edges in trouble are drawn last, so that no other covers them.
  return [...busiest, ...rest].slice(0, EDGES).sort((a, b) => isTroubled(a) - isTroubled(b) || byNames(a, b));
}

function drawGraph() {
  const all = filteredCallers();
  const affected = affectedCallers();
  const edges = chosenEdges(all, (edge) => lookOf(edge, affected).kind !== "");
  $("graph-section").hidden = !edges.length;
  $("graph-omitted").hidden = all.length <= EDGES;
  $("graph-omitted").textContent = `This leaves out ${count(all.length - EDGES)} of ${count(all.length)} pairs of caller and service. The busiest pairs and those in trouble come first. Use the filter to see the rest.`;
  const [callers, services] = ["name", "service"].map((key) => [...new Set(edges.map((edge) => edge[key]))].sort(byName));
  const height = LINE * Math.max(callers.length, services.length);
  const middle = Math.max(140, Math.min(380, $("graph").clientWidth / 2));
  // Lines run from `start` to `end`; names are cut to the space beside them.
  const start = Math.min(280, middle - 32);
  const [end, letters] = [2 * middle - start, Math.floor((start - 8) / LETTER)];
  const y = (names, name) => ((names.indexOf(name) + 0.5) * height) / names.length;
  const column = (names, x, anchor) => {
    const labels = labelsOf(names, letters);
    return names.map((name) => svg("g", {}, svg("title", {}, name), svg("text", { x, y: y(names, name), "text-anchor": anchor }, labels.get(name))));
  };
  const line = (edge) => {
    const [from, to] = [y(callers, edge.name), y(services, edge.service)];
    const { kind, remark } = lookOf(edge, affected);
    const title = `${edge.name} → ${edge.service}: ${short(edge.calls_per_second)} calls/s${remark}`;
    const width = 1.5 + Math.log10(1 + edge.calls_per_second);
    return svg("path", { d: `M${start},${from} C${middle},${from} ${middle},${to} ${end},${to}`, class: kind, "stroke-width": width }, svg("title", {}, title));
  };
  const denial = (edge) => svg("text", { x: middle, y: (y(callers, edge.name) + y(services, edge.service)) / 2, class: "denial" }, "✕ denied");
  put($("graph"), svg("svg", { viewBox: `0 0 ${2 * middle} ${height}`, role: "img", "aria-label": "Who calls whom; each service's details list its callers" },
    ...edges.map(line), ...edges.filter(isDenied).map(denial), ...column(callers, start - 8, "end"), ...column(services, end + 8, "start")));
}
