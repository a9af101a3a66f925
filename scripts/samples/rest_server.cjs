// A Node.js server for e2e/test_http.py. Usage: node rest_server.cjs PORT
const { createServer } = require("node:http");
const { buffer } = require("node:stream/consumers");

const files = new Map();

createServer(async (request, response) => {
  const { method, url, headers } = request;
  const body = await buffer(request);
  response.setHeader("set-cookie", ["a=1", "b=2"]);
  if (url === "/events") {
    response.writeHead(200, { "content-type": "text/event-stream" }).write("data: first\n\n");
  } else if (url === "/fails-on-node") {
    response.writeHead(500).end("node");
  } else if (url.startsWith("/files/") && method === "PUT") {
    files.set(url, body);
    response.end();
  } else if (files.has(url)) {
    response.end(files.get(url));
  } else {
    response.setHeader("content-type", "text/html");
    const values = ["host", "p2p-principal", "authorization", "cookie"].map((name) => headers[name]);
    response.end(["node", method, url, ...values].join("|"));
  }
}).listen(process.argv[2], "127.0.0.1");
