// The script of page_guard.py's pages. Sends each kind of request to `url`, and returns what it could read.
async function sendAll(url) {
  const add = (tag, fields) => document.body.appendChild(Object.assign(document.createElement(tag), fields));
  const ended = (it) => new Promise((done) => (it.onload = it.onopen = it.onerror = done));
  // Wait for a first document, so that the frame's next load event is the form's.
  const frame = add("iframe", { name: "result", srcdoc: "empty" });
  await ended(frame);
  add("form", { action: `${url}/form`, method: "POST", target: "result" }).submit();
  const [json, socket] = await Promise.allSettled([
    // Across origins, this needs a preflight.
    fetch(`${url}/json`, { method: "PUT", body: "{}" }).then((response) => response.text()),
    ended(new WebSocket(`${url.replace("http", "ws")}/socket`)),
    ended(frame),
    ended(add("img", { src: `${url}/image` })),
    ended(add("iframe", { src: `${url}/frame` })),
    fetch(`${url}/post`, { method: "POST", mode: "no-cors", body: "{}" }),
  ]);
  return `${json.value ?? "unread"},${socket.value.type}`;
}
