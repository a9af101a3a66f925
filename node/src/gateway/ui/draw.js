// Turns values into text, and text into elements. Nothing here or below parses markup: what a node reports is shown literally.

const $ = (id) => document.getElementById(id);

// An element: "tag.class.class", attributes, children. Strings among the children become text.
function el(kind, attributes = {}, ...children) {
  const [tag, ...classes] = kind.split(".");
  const made = document.createElement(tag);
  if (classes.length) made.className = classes.join(" ");
  for (const [name, value] of Object.entries(attributes)) if (value !== undefined) made.setAttribute(name, value);
  made.append(...children.filter((child) => child !== undefined));
  return made;
}

function svg(tag, attributes, ...children) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children);
  return made;
}

// Shows `children` in `where`. Existing elements are updated in place, to keep the selection, focus and scroll position.
function put(where, ...given) {
  const held = where.contains(document.activeElement) && selectorOf(document.activeElement);
  const children = given.filter((child) => child !== undefined);
  children.forEach((child, at) => {
    const there = where.childNodes[at];
    const fresh = typeof child === "string" ? document.createTextNode(child) : child;
    if (!there) where.append(fresh);
    else if (!there.isEqualNode(fresh)) merge(there, fresh);
  });
  while (where.childNodes.length > children.length) where.lastChild.remove();
  // The row may have moved.
  if (held && !document.activeElement?.matches(held)) where.querySelector(held)?.focus({ preventScroll: true });
}

// A selector for the control of the same node, service, filter or kind of finding as `control`, if it has one.
function selectorOf(control) {
  const { check } = control.parentElement.dataset;
  if (check) return `[data-check="${CSS.escape(check)}"] > summary`;
  const key = ["node", "service", "filter"].find((key) => control.dataset[key]);
  return key && `[data-${key}="${CSS.escape(control.dataset[key])}"]`;
}

function merge(there, fresh) {
  if (there.nodeName !== fresh.nodeName || there.nodeType !== Node.ELEMENT_NODE) return there.replaceWith(fresh);
  for (const { name } of [...there.attributes]) if (!fresh.hasAttribute(name)) there.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (there.getAttribute(name) !== value) there.setAttribute(name, value);
  put(there, ...fresh.childNodes);
}

const count = (value) => value.toLocaleString("en");
const plural = (many, one, more = `${one}s`) => `${count(many)} ${many === 1 ? one : more}`;

// Two or three digits, and so within 5 %: 0.25, 12, 1.3k, 20M.
function short(value, none = "–") {
  if (value === undefined) return none;
  const [scaled, unit] = value >= 1e9 ? [value / 1e9, "G"] : value >= 1e6 ? [value / 1e6, "M"] : value >= 1e3 ? [value / 1e3, "k"] : [value, ""];
  return `${scaled >= 10 || scaled === 0 ? Math.round(scaled) : Number(scaled.toPrecision(2))}${unit}`;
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

// A table with columns of [title, class, row → cell, sort key if it has one]; `sort` is the current order. Of the rows beyond
// `limit`, it shows the number. `order` compares the rows that remain.
function table(where, columns, rows, { sort, limit = Infinity, order = () => 0 } = {}) {
  const head = columns.map(([title, kind, , key]) => {
    const by = sort && key && sort.key === key ? (sort.down ? "descending" : "ascending") : undefined;
    const name = sort && key ? el("button", { "data-sort": key }, title) : title;
    return el(`th${kind}`, { scope: "col", "aria-sort": by }, name);
  });
  const body = rows.slice(0, limit).sort(order).map((row) => el("tr", {}, ...columns.map(([, kind, cell]) => el(`td${kind}`, {}, ...[cell(row)].flat()))));
  const omitted = rows.length > limit ? el("caption.omitted", {}, `and ${count(rows.length - limit)} more`) : undefined;
  put(where, el("thead", {}, el("tr", {}, ...head)), el("tbody", {}, ...body), omitted);
}

