// The HTTP API of the node that served this page. Every request is for the selected datacenter.
//
//     const rows = await get("/v1/catalog/nodes");
//     await send("PUT", "/v1/kv/a", "text");                       // an object is sent as JSON
//     follow("/v1/health/state/any", (rows) => …, page.signal);    // repeats on each change, with blocking queries
//
// Build paths with `path`, which escapes user-supplied names: path`/v1/kv/${key}`.
import { inDatacenter, selected } from "./datacenters/selected.js";

const TOKEN = "lictor-token";
const LOGIN = "lictor-login";
const WAIT_S = 25;
const RESPONSE_TIMEOUT_S = 15;
const DELAY_MS = 250;
const BACKOFF_MS_MAX = 8000;
const NO_LEADER = /^No cluster leader: /;
/** Paths that any node can serve with a stale read. */
const STALE_READABLE = /^\/v1\/(?!agent|mesh|status|operator)/;
const LARGE_INTEGER = /[:,[]\s*\d{16}/;

/** An error response from the API. `status` is 0 if there was no response. */
export class ApiError extends Error {
  constructor(status, text, reason = "") {
    super(text);
    this.status = status;
    this.reason = reason;
  }
}

/** Events for the page frame: `state` (detail: the connection error, or ""), `access` (see `access`) and `token` (the user has changed it). */
export const events = new EventTarget();

/** ACL status: whether ACLs are enabled, and whether they have filtered any results. */
export const access = { on: false, cut: false };

/** `lost`: why there is no leader, or empty if there is one. Without a leader, reads are stale. */
export const quorum = { lost: "" };

let promptForToken = async () => false;
let pendingPrompt = null;
/** Set the function that asks the user for a token; it returns whether there is a new one. */
export const onTokenNeeded = (prompt) => (promptForToken = prompt);

/** Ask the user for a token, and reload the view if it changes. */
export const offerToken = () => promptForToken();

/** The token is stored for this tab only, until the tab is closed. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN) ?? "",
  /** The login that created the token, as JSON; null if it was pasted. */
  login: () => sessionStorage.getItem(LOGIN),
  set(secret, login = null) {
    if (login) sessionStorage.setItem(LOGIN, login);
    else sessionStorage.removeItem(LOGIN);
    if (secret) sessionStorage.setItem(TOKEN, secret);
    else sessionStorage.removeItem(TOKEN);
    access.cut = false;
    events.dispatchEvent(new Event("access"));
  },
};

/** Return a path with its interpolated values escaped. That includes slashes, or browsers would resolve the name "../x". */
export function path(texts, ...values) {
  return texts.reduce((result, text, n) => result + encodeURIComponent(values[n - 1]) + text);
}

/** Return the decoded response to a GET. Throws ApiError. `quiet`: do not prompt for a token on a 403. `anonymous`: send none. */
export const get = async (url, options = {}) => read(await request("GET", url, options));

/** Send a PUT, POST or DELETE and return the decoded response. Throws ApiError. The options are those of `get`. */
export const send = async (method, url, body, options = {}) => read(await request(method, url, { ...options, body }));

/** Like `send`, but return `{ data, isFiltered }`: the response, and whether ACLs may have removed results from it. */
export async function sendFiltered(method, url, body) {
  const response = await request(method, url, { body });
  return { data: await read(response), isFiltered: isFiltered(response) };
}

const isFiltered = ({ headers }) => headers.get("X-Consul-Results-Filtered-By-ACLs") === "true" || headers.has("X-Lictor-Results-Restricted");

/** Read a stream of JSON lines until it ends, and call `onItems` with each batch, which may be empty. Throws ApiError. */
export async function stream(url, onItems, signal) {
  const reader = (await request("GET", url, { signal })).body.pipeThrough(new TextDecoderStream()).getReader();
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
  return LARGE_INTEGER.test(text) ? JSON.parse(text, keepLargeIntegers) : JSON.parse(text);
}

/** Keep integers that are too large for JavaScript as strings. */
const keepLargeIntegers = (key, value, context) => (Number.isInteger(value) && !Number.isSafeInteger(value) ? (context?.source ?? value) : value);

/** Record why there is no leader; "" means that there is one. */
export function setQuorumLost(lost) {
  if (lost === quorum.lost) return;
  quorum.lost = lost;
  events.dispatchEvent(new Event("quorum"));
}

/** Whether an error means that there is no leader. If so, record it, unless the status has already given a reason. */
function recordIfLeaderless(error) {
  const isLeaderless = ["no-leader", "lost-quorum"].includes(error.reason);
  if (isLeaderless && !quorum.lost) setQuorumLost(error.message.replace(NO_LEADER, "the servers have no leader: "));
  return isLeaderless;
}

async function request(method, url, options) {
  const stale = url.endsWith("&stale") ? url : `${url}${url.includes("?") ? "&" : "?"}stale`;
  if (method !== "GET") return fetchWithToken(method, url, options);
  if (quorum.lost && STALE_READABLE.test(url)) return fetchWithToken(method, stale, options);
  try {
    return await fetchWithToken(method, url, options);
  } catch (error) {
    if (!(STALE_READABLE.test(url) && recordIfLeaderless(error))) throw error;
    return fetchWithToken(method, stale, options);
  }
}

async function fetchWithToken(method, url, { signal, body, quiet, missing, anonymous }) {
  for (;;) {
    const secret = token.get();
    const headers = secret && !anonymous ? { "X-Consul-Token": secret } : {};
    const isRawBody = body === undefined || typeof body === "string" || body instanceof Blob;
    let response;
    try {
      response = await fetch(inDatacenter(url), {
        method,
        headers,
        body: isRawBody ? body : JSON.stringify(body),
        signal,
        cache: "no-store",
      });
    } catch (error) {
      if (signal?.aborted) throw error;
      throw new ApiError(0, "This node is not responding.");
    }
    const outdated = secret !== token.get();
    if (outdated && method === "GET" && !quiet) continue; // it shows what the previous token may see
    if (!outdated) recordAclHeaders(response);
    if (response.ok || (missing && response.status === 404)) return response;
    const text = (await response.text()).trim() || response.statusText || `Status ${response.status}`;
    const reason = response.headers.get("X-Lictor-Reason") ?? "";
    if (response.status === 403 && !quiet) {
      if (secret !== token.get()) continue; // the token has changed since
      const isRevoked = secret && reason === "token-not-found";
      if (isRevoked && !selected) token.set(""); // a token that another datacenter rejects may be valid in this one
      if (isRevoked || (!secret && reason !== "cross-site")) {
        const rejection = selected ? `Your token is not valid in datacenter ${selected}. Use a global token, or one of that datacenter.` : "Your token has expired or was deleted.";
        pendingPrompt ??= promptForToken(isRevoked ? rejection : `API error: ${text}`, method !== "GET").finally(() => (pendingPrompt = null));
        if (await pendingPrompt) continue;
      }
    }
    throw new ApiError(response.status, text, reason);
  }
}

function recordAclHeaders(response) {
  const on = access.on || response.headers.has("X-Consul-Default-ACL-Policy");
  const cut = access.cut || isFiltered(response);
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
export async function follow(url, onData, signal, { everyS = 3, block = true, missing = false } = {}) {
  let index = 0;
  let backoffMs = DELAY_MS;
  while (!signal.aborted) {
    await whenVisible(signal);
    const attempt = new AbortController();
    const stop = () => attempt.abort();
    const stopIfHidden = () => document.hidden && stop();
    const restart = () => ((index = 0), stop()); // another token sees other data at the same index
    const readStale = () => quorum.lost && !index && STALE_READABLE.test(url) && stop(); // instead of waiting for a leader
    let timedOut = false;
    const timer = setTimeout(() => ((timedOut = true), stop()), (RESPONSE_TIMEOUT_S + (index ? WAIT_S : 0)) * 1000);
    signal.addEventListener("abort", stop);
    events.addEventListener("token", restart);
    events.addEventListener("quorum", readStale);
    document.addEventListener("visibilitychange", stopIfHidden);
    try {
      // Long polls use stale reads: one held by the leader would fail with it, and log an error in the console.
      const change = `index=${index}&wait=${WAIT_S}s${STALE_READABLE.test(url) ? "&stale" : ""}`;
      const pollUrl = index ? `${url}${url.includes("?") ? "&" : "?"}${change}` : url;
      const response = await request("GET", pollUrl, { signal: attempt.signal, missing });
      const data = response.ok ? await read(response) : null;
      clearTimeout(timer);
      if (signal.aborted) return;
      if (attempt.signal.aborted) continue;
      const next = block ? Number(response.headers.get("X-Consul-Index") ?? 0) : 0;
      setConnectionError(url, null);
      if (!index || next !== index) onData(data);
      index = next < index ? 0 : next;
      backoffMs = DELAY_MS;
      await sleep(next ? DELAY_MS : everyS * 1000, signal);
    } catch (thrown) {
      const error = timedOut ? new ApiError(0, "This node is not responding.") : thrown;
      if (signal.aborted) return;
      if (attempt.signal.aborted && !timedOut) continue;
      if (!(error instanceof ApiError)) throw error;
      if (error.status >= 400 && error.status < 500 && error.status !== 429) throw error;
      setConnectionError(url, recordIfLeaderless(error) ? null : error);
      index = 0;
      await sleep(backoffMs, signal);
      backoffMs = Math.min(backoffMs * 2, BACKOFF_MS_MAX);
    } finally {
      clearTimeout(timer);
      signal.removeEventListener("abort", stop);
      events.removeEventListener("token", restart);
      events.removeEventListener("quorum", readStale);
      document.removeEventListener("visibilitychange", stopIfHidden);
      if (signal.aborted) setConnectionError(url, null);
    }
  }
}

const connectionErrors = new Map();
function setConnectionError(url, problem) {
  if (connectionErrors.get(url)?.message === problem?.message) return;
  if (problem) connectionErrors.set(url, problem);
  else connectionErrors.delete(url);
  events.dispatchEvent(new CustomEvent("state", { detail: [...connectionErrors.values()][0] ?? null }));
}

function whenVisible(signal) {
  if (!document.hidden) return Promise.resolve();
  return new Promise((resolve) => {
    const check = () => {
      if (document.hidden && !signal.aborted) return;
      document.removeEventListener("visibilitychange", check);
      signal.removeEventListener("abort", check);
      resolve();
    };
    document.addEventListener("visibilitychange", check);
    signal.addEventListener("abort", check);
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
