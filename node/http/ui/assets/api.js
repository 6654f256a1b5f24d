// The HTTP API of the node that served this page.
//
//     const rows = await get("/v1/catalog/nodes");
//     await send("PUT", "/v1/kv/a", "text");                       // an object is sent as JSON
//     follow("/v1/health/state/any", (rows) => …, page.signal);    // again with each change, by blocking queries
//
// A path is put together with `path`, which escapes what users have named: path`/v1/kv/${key}`.

const TOKEN = "lictor-token";
const WAIT_S = 25;
const ANSWER_S = 15;
const PAUSE_MS = 250;
const PAUSE_MS_MAX = 8000;
const NO_LEADER = /^No cluster leader: /;
/** What each node can answer from what it knows. */
const CATALOG = /^\/v1\/(?!agent|mesh|status|operator)/;
const LARGE = /[:,[]\s*\d{16}/;

/** What the API answered instead of a result. `status` is 0 when there was no answer. */
export class ApiError extends Error {
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

/** Tells the frame of the page: events `state` (detail: what is wrong, or ""), and `access` (see `access`). */
export const events = new EventTarget();

/** What is known of access control: whether it is on, and whether answers were cut for want of permissions. */
export const access = { on: false, cut: false };

/** `lost`: why the servers have no leader; empty: they have one. Until then this node answers with what it last knew. */
export const quorum = { lost: "" };

let askToken = async () => false;
let asking = null;
/** Set the function that asks the user for a token; it returns whether there is a new one. */
export const onTokenNeeded = (ask) => (askToken = ask);

/** Ask the user for a token; the view is opened anew if there is another one. */
export const offerToken = () => askToken();

/** The token is kept for this tab alone, and only until it is closed. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN) ?? "",
  set(secret) {
    if (secret) sessionStorage.setItem(TOKEN, secret);
    else sessionStorage.removeItem(TOKEN);
    access.cut = false;
    events.dispatchEvent(new Event("access"));
  },
};

/** Return a path whose inserted values are escaped; slashes stay, because ids and keys may have them. */
export function path(texts, ...values) {
  return texts.reduce((made, text, n) => made + encodeURIComponent(values[n - 1]).replaceAll("%2F", "/") + text);
}

/** Return the decoded answer of a GET. Throws ApiError. `quiet`: a missing permission does not ask for a token. */
export const get = async (where, { signal, quiet } = {}) => read(await request("GET", where, { signal, quiet }));

/** Send a PUT, POST or DELETE and return the decoded answer. Throws ApiError. */
export const send = async (method, where, body, { signal } = {}) =>
  read(await request(method, where, { signal, body }));

async function read(response) {
  const text = await response.text();
  if (!response.headers.get("Content-Type")?.startsWith("application/json")) return text;
  return LARGE.test(text) ? JSON.parse(text, exact) : JSON.parse(text);
}

/** Keep a whole number that JavaScript cannot hold as text. */
const exact = (key, value, context) => (Number.isInteger(value) && !Number.isSafeInteger(value) ? (context?.source ?? value) : value);

/** Note why there is no leader, or that there is one (""). */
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
      throw new ApiError(0, "This node does not answer.");
    }
    note(response);
    if (response.ok || (missing && response.status === 404)) return response;
    const text = (await response.text()).trim() || response.statusText || `Status ${response.status}`;
    if (response.status === 403 && !quiet) {
      if (secret !== token.get()) continue; // there is another token since
      const lost = secret && text.includes("ACL not found");
      if (lost) token.set("");
      if (lost || (!secret && /permission|token|acl/i.test(text))) {
        asking ??= askToken(lost ? "Your token has expired or was deleted." : `The API says: ${text}`).finally(() => (asking = null));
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
 * Call `onData` with the answer now and after each change, until `signal` is aborted.
 *
 * It asks with blocking queries, and every `everyS` seconds where the endpoint has none or `block` is false. Browsers
 * allow six connections to a host for all their tabs, so a hidden tab has none, and a view should block on three paths
 * at most. What may pass (no answer, no leader) is tried again and shown by the frame; other errors are thrown. An agent
 * that is stopped, or whose host is gone, keeps the connection open: it has some seconds more than it was given.
 * `missing`: what is not there is awaited, and given as null.
 */
export async function follow(where, onData, signal, { everyS = 3, block = true, missing = false } = {}) {
  let index = 0;
  let pause = PAUSE_MS;
  while (!signal.aborted) {
    await visible(signal);
    const held = new AbortController();
    const stop = () => held.abort();
    const hide = () => document.hidden && stop();
    let late = false;
    const timer = setTimeout(() => ((late = true), stop()), (ANSWER_S + (index ? WAIT_S : 0)) * 1000);
    signal.addEventListener("abort", stop);
    document.addEventListener("visibilitychange", hide);
    try {
      // Any server may answer what is held for long: held by the leader it would fail with it, an error in the console.
      const change = `index=${index}&wait=${WAIT_S}s${CATALOG.test(where) ? "&stale" : ""}`;
      const asked = index ? `${where}${where.includes("?") ? "&" : "?"}${change}` : where;
      const response = await request("GET", asked, { signal: held.signal, missing });
      const data = response.ok ? await read(response) : null;
      clearTimeout(timer);
      if (signal.aborted) return;
      const next = block ? Number(response.headers.get("X-Consul-Index") ?? 0) : 0;
      tell(where, "");
      if (!index || next !== index) onData(data);
      index = next < index ? 0 : next;
      pause = PAUSE_MS;
      await sleep(next ? PAUSE_MS : everyS * 1000, signal);
    } catch (thrown) {
      const error = late ? new ApiError(0, "This node does not answer.") : thrown;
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
      document.removeEventListener("visibilitychange", hide);
      if (signal.aborted) tell(where, "");
    }
  }
}

const troubles = new Map();
function tell(where, trouble) {
  if ((troubles.get(where) ?? "") === trouble) return;
  if (trouble) troubles.set(where, trouble);
  else troubles.delete(where);
  events.dispatchEvent(new CustomEvent("state", { detail: [...troubles.values()][0] ?? "" }));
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
