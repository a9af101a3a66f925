// What the page leads with: services, calls and hosts at a glance, and the findings.

// Maximum number of findings shown. The most urgent come first.
const FINDINGS = 8;

const isCritical = (finding) => finding?.severity === "critical";

const tile = (tone, value, label) => el(`div.${tone}`, {}, el("b", {}, value), label);

// How many of `all` are well. The others count once, for the first of the `troubles` that applies: [tone, words, test].
function shareTile(all, label, troubles) {
  const groups = Map.groupBy(all, (it) => troubles.find(([, , applies]) => applies(it)));
  const found = troubles.filter((it) => groups.has(it));
  const details = found.map((it) => `${count(groups.get(it).length)} ${it[1]}`);
  const share = `${count(groups.get(undefined)?.length ?? 0)} of ${count(all.length)}`;
  return tile(found[0]?.[0] ?? (all.length ? "alive" : "none"), share, [label, ...details].join(", "));
}

function servicesTile() {
  const isServed = ({ instances }) => instances.some((instance) => instance.state === "serving");
  const isCutOff = stats?.findings.some((finding) => finding.check === "cut_off");
  const own = allServices().filter(({ service }) => !service.startsWith("p2p."));
  return shareTile(own, "services are healthy", [
    ["down", "down or failing", (it) => (stats ? isCritical(findingOf(it.service)) : !isServed(it))],
    ["down", "unreachable from here", (it) => isCutOff && !isServed(it) && it.hasLostHost],
    ["suspect", "degraded", (it) => findingOf(it.service) || (isServed(it) && it.hasLostHost)],
    ["suspect", "out of service", (it) => !isServed(it)],
  ]);
}

function callsTile() {
  if (!stats) return tile("none", "–", "calls are not shown to you");
  const total = (field) => rowsBy("service").reduce((all, row) => all + row[field], 0);
  const [calls, failed] = [total("calls"), total("failed")];
  if (!calls) return tile("none", "0", "calls in the last minute");
  const denied = rowsBy("service").reduce((all, row) => all + denials(row), 0);
  const isOutage = failed + denied > 0 && stats.findings.some(isCritical);
  const label = `of ${plural(calls, "call")} failed in the last minute${denied ? `, ${count(denied)} denied` : ""}`;
  return tile(isOutage ? "down" : failed ? "suspect" : "alive", percent(failed / calls), label);
}

function hostsTile() {
  return shareTile(nodes.filter(isExpected), "hosts are alive", [
    ["down", "down or absent", isLost],
    ["suspect", "suspect", (node) => node.state === "suspect"],
    ["suspect", "stopped", (node) => node.state === "left"],
  ]);
}

function drawLead() {
  put($("lead"), servicesTile(), callsTile(), hostsTile());
}

function drawFindings(findings) {
  const item = (finding) => el(isCritical(finding) ? "li.note.critical" : "li.note", {},
    finding.subject ? el("b", {}, `${finding.subject}: `) : undefined,
    ...withCode(finding.what),
    finding.fix ? el("div.fix", {}, "Fix: ", ...withCode(finding.fix)) : undefined);
  // A dead host comes before the failing services that it may explain.
  const rank = ({ check }) => (check === "cut_off" ? 0 : ["node_down", "node_unreachable", "node_absent"].includes(check) ? 1 : 2);
  const shown = findings.toSorted((a, b) => rank(a) - rank(b)).slice(0, FINDINGS);
  if (findings.length > FINDINGS) shown.push({ what: `and ${count(findings.length - FINDINGS)} more; \`p2pctl doctor\` lists them all` });
  $("problems").hidden = !findings.length;
  put($("problems"), ...shown.map(item));
}
