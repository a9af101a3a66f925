// The script of page_guard.py's pages. Sends each kind of request to `url`, and returns what it could read.
/* exported sendAll */
async function sendAll(url) {
  const add = (tag, fields) => document.body.appendChild(Object.assign(document.createElement(tag), fields));
  const ended = (it) => new Promise((done) => (it.onload = it.onopen = it.onerror = done));
  // Firefox fires no event for a frame that the node refuses.
  const wanted = new URLSearchParams(location.search).getAll("wanted");
  const framed = (kind, it) =>
    wanted.includes(kind) ? ended(it) : Promise.race([ended(it), new Promise((done) => setTimeout(done, 1000))]);
  // Wait for a first document, so that the frame's next load event is the form's.
  const frame = add("iframe", { name: "result", srcdoc: "empty" });
  await ended(frame);
  add("form", { action: `${url}/form`, method: "POST", target: "result" }).submit();
  const [json, socket] = await Promise.allSettled([
    // Across origins, this needs a preflight.
    fetch(`${url}/json`, { method: "PUT", body: "{}" }).then((response) => response.text()),
    ended(new WebSocket(`${url.replace("http", "ws")}/socket`)),
    framed("form", frame),
    ended(add("img", { src: `${url}/image` })),
    framed("frame", add("iframe", { src: `${url}/frame` })),
    fetch(`${url}/post`, { method: "POST", mode: "no-cors", body: "{}" }),
  ]);
  return `${json.value ?? "unread"},${socket.value.type}`;
}
