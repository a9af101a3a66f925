// What the page leads with: services, calls and hosts at a glance, and the findings.

// The number of findings of one kind from which they are folded into one entry.
const GROUP_MIN = 4;
// A node reports no more findings than this.
const FINDINGS_MAX = 256;
// Maximum number of subjects that a folded entry names.
const SUBJECTS = 5;

// The kinds of findings whose entry the viewer has unfolded.
const unfolded = new Set();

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
  if (!stats) return tile("none", "–", "the health of services is not shown to you");
  const own = allServices().filter(({ service }) => !service.startsWith("p2p."));
  return shareTile(own, "services are healthy", SERVICE_TROUBLES);
}

// The sums of the services' rows.
function callsTile() {
  if (!stats) return tile("none", "–", "calls are not shown to you");
  const total = (of) => rowsBy("service").reduce((all, row) => all + of(row), 0);
  const calls = total((row) => row.calls);
  const failed = total((row) => row.failed);
  const denied = total(denials);
  const others = total(errorCount) - failed - denied;
  const affected = new Set([...affectedCallers()].map((row) => row.name)).size;
  const label = [calls ? `of ${plural(calls, "call")} failed in the last minute` : "calls in the last minute"];
  if (denied) label.push(`${count(denied)} denied`);
  if (others > 0) label.push(plural(others, "other error"));
  if (affected) label.push(`${plural(affected, "caller")} affected by an outage`);
  const isOutage = affected > 0 || (failed + denied > 0 && stats.findings.some(isCritical));
  const tone = isOutage ? "down" : failed ? "suspect" : calls ? "alive" : "none";
  return tile(tone, calls ? percent(shareOf(failed, calls)) : "0", label.join(", "));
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

function described(finding) {
  return [
    finding.subject ? el("b", {}, `${finding.subject}: `) : undefined,
    ...withCode(finding.what),
    finding.fix ? el("div.fix", {}, "Fix: ", ...withCode(finding.fix)) : undefined,
  ];
}

const entry = (finding, ...content) => el(isCritical(finding) ? "li.note.critical" : "li.note", {}, ...content);

// One entry for several findings of the same kind, which unfolds to all of them.
function folded(alike) {
  const { check } = alike[0];
  const subjects = [...new Set(alike.map((finding) => finding.subject))];
  const more = subjects.length > SUBJECTS ? ` and ${count(subjects.length - SUBJECTS)} more` : "";
  const summary = el("summary", {}, el("b", {}, `${count(alike.length)} × ${check.replaceAll("_", " ")}: `), subjects.slice(0, SUBJECTS).join(", ") + more);
  const all = el("ul", {}, ...alike.map((finding) => el("li", {}, ...described(finding))));
  return entry(alike[0], el("details", { "data-check": check, open: unfolded.has(check) ? "" : undefined }, summary, all));
}

function rememberFolding({ target }) {
  if (target.open) unfolded.add(target.dataset.check);
  else unfolded.delete(target.dataset.check);
}

function drawFindings(findings) {
  // A dead host comes before the failing services that it may explain.
  const rank = ({ check }) => (check === "cut_off" ? 0 : ["node_down", "node_unreachable", "node_absent"].includes(check) ? 1 : 2);
  const entries = [];
  for (const [check, alike] of Map.groupBy(findings.toSorted((a, b) => rank(a) - rank(b)), (finding) => finding.check)) {
    alike.sort((a, b) => isCritical(b) - isCritical(a) || byName(a.subject, b.subject));
    if (check && alike.length >= GROUP_MIN) entries.push(folded(alike));
    else entries.push(...alike.map((finding) => entry(finding, ...described(finding))));
  }
  if (findings.length >= FINDINGS_MAX) entries.push(entry({}, `These are the ${FINDINGS_MAX} most urgent findings. There may be more.`));
  $("problems").hidden = !findings.length;
  put($("problems"), ...entries);
}
