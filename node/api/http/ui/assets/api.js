// The HTTP API of the node that served this page. Every request is for the selected datacenter.
//
//     const rows = await get("/v1/catalog/nodes");
//     const { data, gap } = await read("/v1/kv/?keys");    // with what the response lacks; see gaps.js
//     await send("PUT", "/v1/kv/a", "text");               // an object is sent as JSON
//
// Build paths with `path`, which escapes user-supplied names: path`/v1/kv/${key}`.
import { inDatacenter, selected } from "./datacenters/selected.js";
import { gapOf } from "./gaps.js";
import { parseJson } from "./json.js";

const TOKEN = "lictor-token";
const LOGIN = "lictor-login";
const NO_LEADER = /^No cluster leader: /;
/** Paths that any node can serve with a stale read. */
export const STALE_READABLE = /^\/v1\/(?!agent|mesh|status|operator)/;
const OTHER_TOKEN = /^\/v1\/acl\/token\/(?!self)/;

/** An error response from the API. `status` is 0 if there was no response. */
export class ApiError extends Error {
  constructor(status, text, reason = "") {
    super(text);
    this.status = status;
    this.reason = reason;
  }
}

/**
 * Events for the page frame: `access` (see `access`), `quorum` (see `quorum`), `token` (it has changed),
 * `written` (detail: the server's warnings, or null) and `state` (detail: the error of a request that is retried, or null).
 */
export const events = new EventTarget();

/** ACL status: whether ACLs are enabled. */
export const access = { on: false };

/** `lost`: why there is no leader, or empty if there is one. Without a leader, reads are stale. */
export const quorum = { lost: "" };

let pageSignal = null;
/** Set the signal that is aborted when the user leaves the current view. */
export const setPageSignal = (signal) => (pageSignal = signal);

let promptForToken = async () => false;
let pendingPrompt = null;
/** The `pageSignal` of the view on which the user has dismissed the prompt. */
let declinedOn;
/** Set the function that asks the user for a token; it returns whether there is a new one. */
export const onTokenNeeded = (prompt) => (promptForToken = prompt);

/** Ask the user for a token, and reload the view if it changes. */
export const offerToken = () => promptForToken();

/** The token is stored for this tab only, until the tab is closed. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN) ?? "",
  /** The login that created the token, as JSON; null if it was pasted. */
  login: () => sessionStorage.getItem(LOGIN),
  set(secret) {
    token.store(secret);
    events.dispatchEvent(new Event("token"));
  },
  /** Like `set`, for a page that is about to be left. */
  store(secret, login = null) {
    if (login) sessionStorage.setItem(LOGIN, login);
    else sessionStorage.removeItem(LOGIN);
    if (secret) sessionStorage.setItem(TOKEN, secret);
    else sessionStorage.removeItem(TOKEN);
    events.dispatchEvent(new Event("access"));
  },
};

/** Return a path with its interpolated values escaped. That includes slashes, or browsers would resolve the name "../x". */
export function path(texts, ...values) {
  return texts.reduce((result, text, n) => result + encodeURIComponent(values[n - 1]) + text);
}

/**
 * Return `{ data, gap }` for a GET. Throws ApiError.
 *
 * `quiet`: do not prompt for a token on a 403. `anonymous`: send none. `secret`: send this one. `missing`: a 404 is null.
 * Without a `signal`, it belongs to the current view, and never returns if the user leaves that. The frame passes null.
 */
export const read = (url, options = {}) => readForView("GET", url, options);

/** Like `read`, but return only the data. Do not conclude from it that something does not exist. */
export const get = async (url, options) => (await read(url, options)).data;

/** Like `read`, for a PUT that writes nothing, such as a validation. */
export const evaluate = (url, body, options = {}) => readForView("PUT", url, { ...options, body });

/** Write with a PUT, POST or DELETE, and return the decoded response. Throws ApiError. The options are those of `read`, and its request `id`. The `anonymous` steps of a login are no writes. */
export async function send(method, url, body, options = {}) {
  const response = await request(method, url, { ...options, body, isWrite: true });
  if (!options.anonymous) events.dispatchEvent(new CustomEvent("written", { detail: response.headers.get("X-Lictor-Warning") }));
  return decode(response);
}

/** Read a stream of JSON lines until it ends, and call `onItems` with each batch, which may be empty. Throws ApiError. */
export async function stream(url, onItems, { signal, onHeaders }) {
  const response = await request("GET", url, { signal });
  onHeaders(response.headers);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let partial = ""; ; ) {
    const { done, value } = await reader.read().catch(interrupted);
    if (done) return;
    const lines = (partial + value).split("\n");
    partial = lines.pop();
    onItems(lines.filter(Boolean).map((line) => JSON.parse(line)));
  }
}

async function readForView(method, url, options) {
  const view = options.signal === undefined ? pageSignal : null;
  try {
    return await replyOf(url, await request(method, url, options));
  } finally {
    if (view?.aborted) await new Promise(() => {}); // so that no dialog or message appears on the next view
  }
}

async function replyOf(url, response) {
  const data = response.ok ? await decode(response) : null;
  return { data, gap: gapOf(url, response, Boolean(quorum.lost)), index: Number(response.headers.get("X-Consul-Index") ?? 0) };
}

async function decode(response) {
  const text = await response.text().catch(interrupted);
  return response.headers.get("Content-Type")?.startsWith("application/json") ? parseJson(text) : text;
}

const interrupted = () => Promise.reject(new ApiError(0, "The connection to this node was lost."));

/** Record why there is no leader; "" means that there is one. */
export function setQuorumLost(lost) {
  if (lost === quorum.lost) return;
  quorum.lost = lost;
  events.dispatchEvent(new Event("quorum"));
}

/** Whether an error means that there is no leader. If so, record it, unless the status has already given a reason. */
export function recordIfLeaderless(error) {
  const isLeaderless = ["no-leader", "lost-quorum"].includes(error.reason);
  if (isLeaderless && !quorum.lost) setQuorumLost(error.message.replace(NO_LEADER, "the servers have no leader: "));
  return isLeaderless;
}

async function request(method, url, options) {
  const stale = /[?&]stale$/.test(url) ? url : `${url}${url.includes("?") ? "&" : "?"}stale`;
  if (method !== "GET") return fetchWithToken(method, url, options);
  if (quorum.lost && STALE_READABLE.test(url)) return fetchWithToken(method, stale, options);
  try {
    return await fetchWithToken(method, url, options);
  } catch (error) {
    if (!(STALE_READABLE.test(url) && recordIfLeaderless(error))) throw error;
    return fetchWithToken(method, stale, options);
  }
}

async function fetchWithToken(method, url, { signal, body, quiet, missing, anonymous, secret: tried, id, isWrite }) {
  for (;;) {
    const secret = tried ?? token.get();
    const headers = secret && !anonymous ? { "X-Consul-Token": secret } : {};
    if (id) headers["X-Lictor-Request-Id"] = id;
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
    const outdated = !tried && secret !== token.get();
    if (outdated && !isWrite) continue; // it shows what the previous token may see
    if (outdated && response.ok) throw new ApiError(0, "The change was stored with the previous token, so its result is not shown.");
    if (!outdated) recordAclHeaders(response);
    if (response.ok || (missing && response.status === 404)) return response;
    const text = (await response.text()).trim() || response.statusText || `Status ${response.status}`;
    const reason = response.headers.get("X-Lictor-Reason") ?? "";
    // A request about a deleted token fails just like one that is made with it.
    if (reason === "token-not-found" && OTHER_TOKEN.test(url) && (await ownTokenStatus()) !== 403) throw new ApiError(404, "This token has expired or was deleted.");
    const hasChanged = !tried && secret !== token.get();
    if (hasChanged && !isWrite) continue;
    if (response.status === 403 && !quiet && !hasChanged) {
      const isRevoked = secret && reason === "token-not-found";
      if (isRevoked && !selected) token.set(""); // a token that another datacenter rejects may be valid in this one
      if (isRevoked || (!secret && reason !== "cross-site" && (await ownTokenStatus()) !== 401)) {
        const rejection = selected ? `Your token is not valid in datacenter ${selected}. Use a global token, or one of that datacenter.` : "Your token has expired or was deleted.";
        if (await askOnce(isRevoked ? rejection : `API error: ${text}`, method !== "GET")) continue;
      }
    }
    throw new ApiError(response.status, text, reason);
  }
}

/** Prompt for a token, and return whether there is a new one. Once the user has declined, the view's reads do not ask again. */
async function askOnce(reason, writing) {
  if (!writing && declinedOn === pageSignal) return false;
  pendingPrompt ??= promptForToken(reason, writing).finally(() => (pendingPrompt = null));
  const view = pageSignal;
  const hasToken = await pendingPrompt;
  declinedOn = hasToken ? undefined : view;
  return hasToken;
}

/** 403 means that this tab's token is not valid, and 401 that ACLs are disabled. */
const ownTokenStatus = () => get("/v1/acl/token/self", { quiet: true, signal: null }).then(() => 200, (error) => error.status);

function recordAclHeaders(response) {
  if (access.on || !response.headers.has("X-Consul-Default-ACL-Policy")) return;
  access.on = true;
  events.dispatchEvent(new Event("access"));
}
