// The filter above the services, which also applies to the graph and the denied calls.

// The words of the filter.
const askedWords = () => $("service-filter").value.toLowerCase().split(/\s+/).filter(Boolean);

// Whether each word of the filter is in one of `texts`.
function matches(...texts) {
  const known = texts.join(" ").toLowerCase();
  return askedWords().every((word) => known.includes(word));
}

// The texts in which the filter searches, as functions of a service's name and of a denial. A node brings its zone and labels.
function searchable() {
  const pairsOf = (node) => Object.entries({ zone: node.zone, ...node.labels }).filter(([, value]) => value).map((label) => label.join("="));
  const labels = new Map(nodes.map((node) => [node.node_id, pairsOf(node).join(" ")]));
  // `name` is NODE or NODE/INSTANCE.
  const located = (name) => `${name} ${labels.get(name.split("/")[0]) ?? ""}`;
  const hosts = new Map(allServices().map(({ service, instances }) => [service, instances.map(({ name }) => located(name)).join(" ")]));
  return {
    ofService: (service) => `${service} ${hosts.get(service) ?? ""}`,
    ofDenial: (denial) => located(denial.entry_node ?? ""),
  };
}

// The rows of the callers that match by their name, their service, or a node that has denied them.
function filteredCallers() {
  if (!askedWords().length) return rowsBy("caller");
  const { ofService, ofDenial } = searchable();
  return rowsBy("caller").filter((row) => matches(row.name, ofService(row.service), ...denialsOf(row).map(ofDenial)));
}

// The services that match, or have a caller that does.
function filteredServices() {
  if (!askedWords().length) return allServices();
  const { ofService } = searchable();
  const called = new Set(filteredCallers().map((row) => row.service));
  return allServices().filter(({ service }) => called.has(service) || matches(ofService(service)));
}

function filteredDenials() {
  const { ofService, ofDenial } = searchable();
  return rowsBy("caller").flatMap(denialsOf).filter((denial) => matches(denial.row.name, ofService(denial.row.service), ofDenial(denial)));
}
