// Requests to the node.

// Timeout of a request, in milliseconds.
const DEADLINE = 10_000;
// Maximum number of pages of members that are requested: 10,000 members.
const PAGES = 10;

// The access token. It is kept here only: not in a cookie, in storage or in the address.
let token = "";
// How far the node's clock is ahead of this one, in milliseconds.
let clockOffset = 0;
// Aborts the requests in flight, when the page is hidden or the credentials change.
let abortController = new AbortController();

const now = () => Date.now() + clockOffset;

// A failed request. `status` is 0 if there was no response at all.
class RequestError extends Error {
  constructor(status, message, retryAfterSeconds = 0) {
    super(message);
    this.status = status;
    this.retryDelay = retryAfterSeconds * 1000;
  }
  // Whether other credentials would help.
  get denied() {
    return this.status === 401 || this.status === 403;
  }
}

// The body of a successful response. The timeout covers the body, too.
async function fetchText(path) {
  let response, body;
  try {
    response = await fetch(path, {
      headers: token ? { authorization: `Bearer ${token}` } : {},
      cache: "no-store",
      signal: AbortSignal.any([abortController.signal, AbortSignal.timeout(DEADLINE)]),
    });
    const date = Date.parse(response.headers.get("date"));
    // The header has whole seconds only, so the node's time is taken to be in the middle of that second.
    if (Math.abs(date + 500 - now()) > 1500) clockOffset = date + 500 - Date.now();
    body = await response.text();
  } catch (error) {
    throw new RequestError(0, error.name === "TimeoutError" ? `no response within ${DEADLINE / 1000} s` : "no connection");
  }
  if (response.ok) return body;
  const problem = await new Response(body).json().catch(() => ({}));
  const message = problem.detail ?? `HTTP ${response.status} at ${path.split("?")[0]}`;
  throw new RequestError(response.status, message, Number(response.headers.get("retry-after")));
}

const json = async (path) => JSON.parse(await fetchText(path));

// The result of `request`, or its refusal if the viewer may not see that part of the page. Any other failure is thrown.
async function ifAllowed(request) {
  try {
    return { value: await request };
  } catch (error) {
    if (error.denied) return { refusal: error.message };
    throw error;
  }
}

// Why `text` cannot be a token, if it has a character that tokens never have. For some of those characters, `fetch` would fail
// with the same error as for a dead node.
function tokenError(text) {
  const [character] = /[^\w.-]/u.exec(text) ?? [];
  if (character === undefined) return undefined;
  const code = character.codePointAt(0).toString(16).toUpperCase().padStart(4, "0");
  return `This token is invalid: it has the character “${character}” (U+${code}). Copy the whole token again.`;
}

// All members, page by page.
async function members() {
  const all = [];
  for (let page = 0, after = ""; page < PAGES && after !== undefined; page++) {
    const list = await json(`/cluster/nodes${after && `?after=${encodeURIComponent(after)}`}`);
    all.push(...list.items);
    after = list.next;
  }
  return all;
}

