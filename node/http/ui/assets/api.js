// The HTTP API of the node that served this page.
//
//     const rows = await get("/v1/catalog/nodes");
//     await send("PUT", "/v1/kv/a", "text");                       // an object is sent as JSON
//     follow("/v1/health/state/any", (rows) => …, page.signal);    // repeats on each change, with blocking queries
//
// Build paths with `path`, which escapes user-supplied names: path`/v1/kv/${key}`.

const TOKEN = "lictor-token";
const WAIT_S = 25;
const ANSWER_S = 15;
const PAUSE_MS = 250;
const PAUSE_MS_MAX = 8000;
const NO_LEADER = /^No cluster leader: /;
/** Paths that any node can serve with a stale read. */
const CATALOG = /^\/v1\/(?!agent|mesh|status|operator)/;
const LARGE = /[:,[]\s*\d{16}/;

/** An error response from the API. `status` is 0 if there was no response. */
export class ApiError extends Error {
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

/** Events for the page frame: `state` (detail: the connection error, or ""), `access` (see `access`) and `token` (the user has changed it). */
export const events = new EventTarget();

/** ACL status: whether ACLs are enabled, and whether they have filtered any results. */
export const access = { on: false, cut: false };

/** `lost`: why there is no leader, or empty if there is one. Without a leader, reads are stale. */
export const quorum = { lost: "" };

let askToken = async () => false;
let asking = null;
/** Set the function that asks the user for a token; it returns whether there is a new one. */
export const onTokenNeeded = (ask) => (askToken = ask);

/** Ask the user for a token, and reload the view if it changes. */
export const offerToken = () => askToken();

/** The token is stored for this tab only, until the tab is closed. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN) ?? "",
  set(secret) {
    if (secret) sessionStorage.setItem(TOKEN, secret);
    else sessionStorage.removeItem(TOKEN);
    access.cut = false;
    events.dispatchEvent(new Event("access"));
  },
};

/** Return a path with its interpolated values escaped. Slashes are kept, because IDs and keys may contain them. */
export function path(texts, ...values) {
  return texts.reduce((made, text, n) => made + encodeURIComponent(values[n - 1]).replaceAll("%2F", "/") + text);
}

/** Return the decoded response to a GET. Throws ApiError. `quiet`: do not prompt for a token on a 403. */
export const get = async (where, { signal, quiet } = {}) => read(await request("GET", where, { signal, quiet }));

/** Send a PUT, POST or DELETE and return the decoded response. Throws ApiError. */
export const send = async (method, where, body, { signal } = {}) =>
  read(await request(method, where, { signal, body }));

/** Read a stream of JSON lines until it ends, and call `onItems` with each batch, which may be empty. Throws ApiError. */
export async function stream(where, onItems, signal) {
  const reader = (await request("GET", where, { signal })).body.pipeThrough(new TextDecoderStream()).getReader();
  const interrupted = () => Promise.reject(new ApiError(0, "The connection to this node was lost."));
  for (let partial = ""; ; ) {
    const { done, value } = await reader.read().catch(interrupted);
    if (done) return;
    const lines = (partial + value).split("\n");
    partial = lines.pop();
    onItems(lines.filter(Boolean).map((line) => JSON.parse(line)));
  }
}

async function read(response) {
  const text = await response.text();
  if (!response.headers.get("Content-Type")?.startsWith("application/json")) return text;
  return LARGE.test(text) ? JSON.parse(text, exact) : JSON.parse(text);
}

/** Keep integers that are too large for JavaScript as strings. */
const exact = (key, value, context) => (Number.isInteger(value) && !Number.isSafeInteger(value) ? (context?.source ?? value) : value);

/** Record why there is no leader; "" means that there is one. */
export function noteQuorum(lost) {
  if (lost === quorum.lost) return;
  quorum.lost = lost;
  events.dispatchEvent(new Event("quorum"));
}

async function request(method, where, options) {
  const stale = where.endsWith("&stale") ? where : `${where}${where.includes("?") ? "&" : "?"}stale`;
  if (method !== "GET") return ask(method, where, options);
  if (quorum.lost && CATALOG.test(where)) return ask(method, stale, options);
  try {
    return await ask(method, where, options);
  } catch (error) {
    if (!(error.status >= 500 && NO_LEADER.test(error.message) && CATALOG.test(where))) throw error;
    noteQuorum(error.message.replace(NO_LEADER, ""));
    return ask(method, stale, options);
  }
}

async function ask(method, where, { signal, body, quiet, missing }) {
  for (;;) {
    const secret = token.get();
    const headers = secret ? { "X-Consul-Token": secret } : {};
    const plain = body === undefined || typeof body === "string" || body instanceof Blob;
    let response;
    try {
      response = await fetch(where, {
        method,
        headers,
        body: plain ? body : JSON.stringify(body),
        signal,
        cache: "no-store",
      });
    } catch (error) {
      if (signal?.aborted) throw error;
      throw new ApiError(0, "This node is not responding.");
    }
    const outdated = secret !== token.get();
    if (outdated && method === "GET" && !quiet) continue; // it shows what the previous token may see
    if (!outdated) note(response);
    if (response.ok || (missing && response.status === 404)) return response;
    const text = (await response.text()).trim() || response.statusText || `Status ${response.status}`;
    if (response.status === 403 && !quiet) {
      if (secret !== token.get()) continue; // the token has changed since
      const lost = secret && text.includes("ACL not found");
      if (lost) token.set("");
      if (lost || (!secret && /permission|token|acl/i.test(text))) {
        asking ??= askToken(lost ? "Your token has expired or was deleted." : `API error: ${text}`, method !== "GET").finally(() => (asking = null));
        if (await asking) continue;
      }
    }
    throw new ApiError(response.status, text);
  }
}

function note(response) {
  const on = access.on || response.headers.has("X-Consul-Default-ACL-Policy");
  const filtered = response.headers.get("X-Consul-Results-Filtered-By-ACLs") === "true";
  const cut = access.cut || filtered || response.headers.has("X-Lictor-Results-Restricted");
  if (on !== access.on || cut !== access.cut) {
    Object.assign(access, { on, cut });
    events.dispatchEvent(new Event("access"));
  }
}

/**
 * Call `onData` with the response now and after each change, until `signal` is aborted.
 *
 * It uses blocking queries, or polls every `everyS` seconds if the endpoint has none or `block` is false. Browsers
 * allow six connections per host across all tabs, so a hidden tab uses none, and a view should block on at most three
 * paths. Transient errors (no response, no leader) are retried and shown by the frame; other errors are thrown. A
 * frozen agent or a dead host leaves the connection open, so a request times out a few seconds after its wait time.
 *
 * `missing`: treat a 404 as null, and keep waiting.
 */
export async function follow(where, onData, signal, { everyS = 3, block = true, missing = false } = {}) {
  let index = 0;
  let pause = PAUSE_MS;
  while (!signal.aborted) {
    await visible(signal);
    const held = new AbortController();
    const stop = () => held.abort();
    const hide = () => document.hidden && stop();
    const restart = () => ((index = 0), stop()); // another token sees other data at the same index
    let late = false;
    const timer = setTimeout(() => ((late = true), stop()), (ANSWER_S + (index ? WAIT_S : 0)) * 1000);
    signal.addEventListener("abort", stop);
    events.addEventListener("token", restart);
    document.addEventListener("visibilitychange", hide);
    try {
      // Long polls use stale reads: one held by the leader would fail with it, and log an error in the console.
      const change = `index=${index}&wait=${WAIT_S}s${CATALOG.test(where) ? "&stale" : ""}`;
      const asked = index ? `${where}${where.includes("?") ? "&" : "?"}${change}` : where;
      const response = await request("GET", asked, { signal: held.signal, missing });
      const data = response.ok ? await read(response) : null;
      clearTimeout(timer);
      if (signal.aborted) return;
      if (held.signal.aborted) continue;
      const next = block ? Number(response.headers.get("X-Consul-Index") ?? 0) : 0;
      tell(where, "");
      if (!index || next !== index) onData(data);
      index = next < index ? 0 : next;
      pause = PAUSE_MS;
      await sleep(next ? PAUSE_MS : everyS * 1000, signal);
    } catch (thrown) {
      const error = late ? new ApiError(0, "This node is not responding.") : thrown;
      if (signal.aborted) return;
      if (held.signal.aborted && !late) continue;
      if (!(error instanceof ApiError)) throw error;
      if (error.status >= 400 && error.status < 500 && error.status !== 429) throw error;
      tell(where, error.message);
      index = 0;
      await sleep(pause, signal);
      pause = Math.min(pause * 2, PAUSE_MS_MAX);
    } finally {
      clearTimeout(timer);
      signal.removeEventListener("abort", stop);
      events.removeEventListener("token", restart);
      document.removeEventListener("visibilitychange", hide);
      if (signal.aborted) tell(where, "");
    }
  }
}

const problems = new Map();
function tell(where, problem) {
  if ((problems.get(where) ?? "") === problem) return;
  if (problem) problems.set(where, problem);
  else problems.delete(where);
  events.dispatchEvent(new CustomEvent("state", { detail: [...problems.values()][0] ?? "" }));
}

function visible(signal) {
  if (!document.hidden) return Promise.resolve();
  return new Promise((resolve) => {
    const look = () => {
      if (document.hidden && !signal.aborted) return;
      document.removeEventListener("visibilitychange", look);
      signal.removeEventListener("abort", look);
      resolve();
    };
    document.addEventListener("visibilitychange", look);
    signal.addEventListener("abort", look);
  });
}

function sleep(ms, signal) {
  return new Promise((resolve) => {
    const timer = setTimeout(done, ms);
    function done() {
      clearTimeout(timer);
      signal.removeEventListener("abort", done);
      resolve();
    }
    signal.addEventListener("abort", done);
  });
}
