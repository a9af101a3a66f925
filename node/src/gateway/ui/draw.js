// Turns values into text, and text into elements. Nothing here or below parses markup: what a node reports is shown literally.

const $ = (id) => document.getElementById(id);

// An element: "tag.class.class", attributes, children. Strings among the children become text.
function el(kind, attributes = {}, ...children) {
  const [tag, ...classes] = kind.split(".");
  const element = document.createElement(tag);
  if (classes.length) element.className = classes.join(" ");
  for (const [name, value] of Object.entries(attributes)) if (value !== undefined) element.setAttribute(name, value);
  element.append(...children.filter((child) => child !== undefined));
  return element;
}

function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

// Shows `children` in `container`. Existing elements are updated in place, to keep the selection, focus and scroll position.
function put(container, ...given) {
  const focusedNode = container.contains(document.activeElement) && document.activeElement.dataset.node;
  const children = given.filter((child) => child !== undefined);
  children.forEach((child, index) => {
    const existing = container.childNodes[index];
    const fresh = typeof child === "string" ? document.createTextNode(child) : child;
    if (!existing) container.append(fresh);
    else if (!existing.isEqualNode(fresh)) merge(existing, fresh);
  });
  while (container.childNodes.length > children.length) container.lastChild.remove();
  // The row may have moved.
  if (focusedNode && document.activeElement?.dataset.node !== focusedNode) {
    container.querySelector(`[data-node="${CSS.escape(focusedNode)}"]`)?.focus({ preventScroll: true });
  }
}

// Updates the element `existing` in place, so that it equals `fresh`.
function merge(existing, fresh) {
  if (existing.nodeName !== fresh.nodeName || existing.nodeType !== Node.ELEMENT_NODE) return existing.replaceWith(fresh);
  for (const { name } of [...existing.attributes]) if (!fresh.hasAttribute(name)) existing.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (existing.getAttribute(name) !== value) existing.setAttribute(name, value);
  put(existing, ...fresh.childNodes);
}

const count = (value) => value.toLocaleString("en");
const plural = (many, one, more = `${one}s`) => `${count(many)} ${many === 1 ? one : more}`;

// Three digits at most: 0.4, 12, 1.3k, 20M.
function short(value, none = "–") {
  if (value === undefined) return none;
  const [scaled, unit] = value >= 1e9 ? [value / 1e9, "G"] : value >= 1e6 ? [value / 1e6, "M"] : value >= 1e3 ? [value / 1e3, "k"] : [value, ""];
  return `${scaled >= 10 || scaled === 0 ? Math.round(scaled) : Number(scaled.toFixed(scaled < 0.1 ? 2 : 1))}${unit}`;
}

function span(seconds) {
  const units = [[86400, "d"], [3600, "h"], [60, "m"]];
  const [size, unit] = units.find(([size]) => seconds >= size) ?? [1, "s"];
  return `${Math.max(0, Math.floor(seconds / size))}${unit}`;
}

const duration = (seconds) => (seconds == null ? "–" : seconds < 1 ? `${short(seconds * 1000)} ms` : `${short(seconds)} s`);

// How long ago, with the moment itself to hover.
function ago(time) {
  return el("time", { datetime: time, title: new Date(time).toLocaleString() }, span((now() - Date.parse(time)) / 1000));
}

// The node's messages quote commands in backticks.
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? el("code", {}, part) : part));

// A state is a word with a mark before it, so that it never depends on colour alone.
const state = (word, text = word) => el(`span.state.${word}`, {}, text);

// A table with columns of [title, class, row → cell, sort key if it has one]; `sort` is the current order. Rows beyond `limit`
// are only counted.
function table(container, columns, rows, { sort, limit = Infinity } = {}) {
  const head = columns.map(([title, kind, , key]) => {
    const direction = sort && key && sort.key === key ? (sort.down ? "descending" : "ascending") : undefined;
    const name = sort && key ? el("button", { "data-sort": key }, title) : title;
    return el(`th${kind}`, { scope: "col", "aria-sort": direction }, name);
  });
  const body = rows.slice(0, limit).map((row) => el("tr", {}, ...columns.map(([, kind, cell]) => el(`td${kind}`, {}, ...[cell(row)].flat()))));
  const omitted = rows.length > limit ? el("caption.omitted", {}, `and ${count(rows.length - limit)} more`) : undefined;
  put(container, el("thead", {}, el("tr", {}, ...head)), el("tbody", {}, ...body), omitted);
}

