// Samples of /metrics, and rates between the first and the last.

// Samples that are kept: half a minute of them.
const SAMPLES = 7;
// Points of the graph.
const CURVE = 60;

let samples = [];
let curve = [];

// Parses a sample: name → [labels, value] of each series.
function read(text) {
  const found = new Map();
  for (const line of text.split("\n")) {
    const [, name, labels, value] = /^([a-z]\w*)(?:\{(.*)\})? (\S+)$/.exec(line) ?? [];
    if (!name) continue;
    if (!found.has(name)) found.set(name, []);
    const pairs = [...(labels ?? "").matchAll(/(\w+)="([^"]*)"/g)];
    found.get(name).push([Object.fromEntries(pairs.map(([, label, text]) => [label, text])), Number(value)]);
  }
  // Generic calls over HTTP are counted by another metric.
  for (const [{ path, status }, value] of found.get("p2p_http_requests_total") ?? []) {
    if (path === "/rpc") found.get("p2p_requests_total")?.push([{ method: "POST /rpc", code: status === "200" ? "OK" : status }, value]);
  }
  return found;
}

const any = () => true;
const sum = (sample, name, means = any) =>
  (sample?.series.get(name) ?? []).reduce((all, [labels, value]) => (means(labels) ? all + value : all), 0);
const latest = (name, means) => sum(samples.at(-1), name, means);

// The increase per second between two samples; undefined while there is only one.
function rate(name, means, from = samples[0], to = samples.at(-1)) {
  if (!from || from === to) return undefined;
  return (Math.max(0, sum(to, name, means) - sum(from, name, means)) * 1000) / (to.at - from.at);
}

// Calls of user services, including generic ones, and Echo.
const ofUsers = ({ method }) => !/^(p2p|grpc)\./.test(method) || /\/(Call|Echo)$/.test(method);

// A sample has the time of its own response, since the statistics of the same round may take seconds longer.
async function takeSample() {
  const text = await ask("/metrics");
  return { at: performance.now(), series: read(text) };
}

function learn(sample) {
  const started = (of) => sum(of, "process_start_time_seconds");
  // A restarted node begins its counters anew.
  if (samples.length && started(samples[0]) !== started(sample)) samples = curve = [];
  const before = samples.at(-1);
  samples = [...samples, sample].slice(-SAMPLES);
  if (before) curve = [...curve, rate("p2p_requests_total", ofUsers, before, sample)].slice(-CURVE);
}
