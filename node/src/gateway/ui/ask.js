// Requests to the node.

// Timeout of a request, in milliseconds.
const DEADLINE = 10_000;
// Maximum number of pages of members that are requested: 10,000 members.
const PAGES = 10;

// The access token. It is kept here only: not in a cookie, in storage or in the address.
let token = "";
// How far the node's clock is ahead of this one, in milliseconds.
let ahead = 0;
let hidden = new AbortController();

const now = () => Date.now() + ahead;

// A failed request. `status` is 0 if there was no response at all.
class Refusal extends Error {
  constructor(status, why, pause = 0) {
    super(why);
    this.status = status;
    this.pause = pause * 1000;
  }
  // Whether other credentials would help.
  get denied() {
    return this.status === 401 || this.status === 403;
  }
}

// The body of a successful response. The timeout covers the body, too.
async function ask(path) {
  let answer, body;
  try {
    answer = await fetch(path, {
      headers: token ? { authorization: `Bearer ${token}` } : {},
      cache: "no-store",
      signal: AbortSignal.any([hidden.signal, AbortSignal.timeout(DEADLINE)]),
    });
    const date = Date.parse(answer.headers.get("date"));
    // The header has whole seconds only.
    if (Math.abs(date + 500 - now()) > 1500) ahead = date + 500 - Date.now();
    body = await answer.text();
  } catch (error) {
    throw new Refusal(0, error.name === "TimeoutError" ? `no response within ${DEADLINE / 1000} s` : "no connection");
  }
  if (answer.ok) return body;
  const problem = await new Response(body).json().catch(() => ({}));
  const why = problem.detail ?? `HTTP ${answer.status} at ${path.split("?")[0]}`;
  throw new Refusal(answer.status, why, Number(answer.headers.get("retry-after")));
}

const json = async (path) => JSON.parse(await ask(path));

// The result of `request`, or its refusal if the viewer may not see that part of the page. Any other failure is thrown.
async function ifAllowed(request) {
  try {
    return { value: await request };
  } catch (error) {
    if (error.denied) return { refusal: error.message };
    throw error;
  }
}

// Why `text` is no token, if it has a character that none has. `fetch` would fail for some as it does for a dead node.
function flawOf(text) {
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

