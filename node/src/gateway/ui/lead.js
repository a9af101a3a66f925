// What the page leads with: services, calls and hosts at a glance, and the findings.

// Maximum number of findings shown. The most urgent come first.
const FINDINGS = 8;

const isCritical = (finding) => finding?.severity === "critical";

const tile = (tone, value, label) => el(`div.${tone}`, {}, el("b", {}, value), label);
const partOf = (some, all) => `${count(some.length)} of ${count(all.length)}`;

function servicesTile() {
  const all = allServices();
  const isServed = ({ instances }) => instances.some((instance) => instance.state === "serving");
  const failing = all.filter((it) => (stats ? isCritical(findingOf(it.service)) : !isServed(it)));
  const degraded = all.filter((it) => findingOf(it.service));
  if (failing.length) return tile("down", partOf(failing, all), "services are down or failing");
  if (degraded.length) return tile("suspect", partOf(degraded, all), "services are degraded");
  const serving = all.filter(isServed);
  return tile(serving.length ? "alive" : "none", partOf(serving, all), "services are serving");
}

function callsTile() {
  if (!stats) return tile("none", "–", "calls are not shown to you");
  const total = (field) => rowsBy("service").reduce((all, row) => all + row[field], 0);
  const [calls, failed] = [total("calls"), total("failed")];
  if (!calls) return tile("none", "0", "calls in the last minute");
  const tone = !failed ? "alive" : stats.findings.some(isCritical) ? "down" : "suspect";
  return tile(tone, percent(failed / calls), `of ${plural(calls, "call")} failed in the last minute`);
}

function hostsTile() {
  const expected = nodes.filter((node) => !node.evicted && (node.state !== "left" || findingOf(node.node_id)));
  const lost = expected.filter((node) => node.state === "down" || node.state === "left");
  const suspect = expected.filter((node) => node.state === "suspect");
  if (lost.length) return tile("down", partOf(lost, expected), "hosts are down or absent");
  if (suspect.length) return tile("suspect", partOf(suspect, expected), "hosts are suspect");
  return tile("alive", partOf(expected, expected), "hosts are alive");
}

function drawLead() {
  put($("lead"), servicesTile(), callsTile(), hostsTile());
}

// Findings quote commands in backticks, as `doctor` prints them.
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? el("code", {}, part) : part));

function drawFindings(findings) {
  const item = (finding) => el(isCritical(finding) ? "li.note.critical" : "li.note", {},
    finding.subject ? el("b", {}, `${finding.subject}: `) : undefined,
    ...withCode(finding.what),
    finding.fix ? el("div.fix", {}, "Fix: ", ...withCode(finding.fix)) : undefined);
  const shown = findings.slice(0, FINDINGS);
  if (findings.length > FINDINGS) shown.push({ what: `and ${count(findings.length - FINDINGS)} more; \`p2pctl doctor\` lists them all` });
  $("problems").hidden = !findings.length;
  put($("problems"), ...shown.map(item));
}
