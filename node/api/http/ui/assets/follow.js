// Keeps a response current.
//
//     follow("/v1/health/state/any", (rows, gap) => …, page.signal);
//
// Browsers allow six connections per host across all tabs. So a visible page has at most one blocking query, and polls
// its other paths meanwhile. A hidden page sends nothing.
import { ApiError, events, quorum, read, recordIfLeaderless, STALE_READABLE } from "./api.js";
import { gapOfError } from "./gaps.js";

const WAIT_S = 25;
const RESPONSE_TIMEOUT_S = 15;
const DELAY_MS = 250;
const BACKOFF_MS_MAX = 8000;

let isBlocking = false;
const connectionErrors = new Map();

/**
 * Call `onData` with the data and its gap (see gaps.js), now and whenever either changes, until `signal` is aborted.
 *
 * It polls every `everyS` seconds if it cannot block, or `block` is false. After a write of this page, it reads at once.
 * Transient errors (no response, no leader) are retried and shown by the frame, and the last data gets a gap. Other
 * errors are thrown. `known`: the last data, if an earlier call has loaded some. `missing` and `quiet`: see `read`.
 */
export async function follow(url, onData, signal, { everyS = 2, block = true, known, ...options } = {}) {
  let index = 0;
  let latest = known ? { data: known, gap: null } : null;
  let backoffMs = DELAY_MS;

  function publish(data, gap, isNew) {
    if (!isNew && gap?.text === latest.gap?.text) return;
    latest = { data, gap };
    onData(data, gap);
  }

  /** Read once, and return how long to pause, in milliseconds. */
  async function attempt(restarted) {
    const blocks = index > 0 && !isBlocking;
    try {
      const reply = await readAfter(url, index, blocks, { ...options, signal: restarted });
      if (restarted.aborted) return 0;
      setConnectionError(url, null);
      publish(reply.data, reply.gap, !index || reply.index !== index);
      index = block && reply.index >= index ? reply.index : 0;
      backoffMs = DELAY_MS;
      return index && !isBlocking ? DELAY_MS : everyS * 1000;
    } catch (error) {
      if (restarted.aborted) return 0;
      if (!isTransient(error)) throw error;
      setConnectionError(url, recordIfLeaderless(error) ? null : error);
      if (latest) publish(latest.data, gapOfError(error), false);
      index = 0;
      backoffMs = Math.min(backoffMs * 2, BACKOFF_MS_MAX);
      return backoffMs;
    }
  }

  try {
    while (!signal.aborted) {
      await whenVisible(signal);
      const round = new AbortController();
      const restarted = AbortSignal.any([signal, round.signal]);
      const restart = () => {
        index = 0; // another token sees other data at the same index
        round.abort();
      };
      events.addEventListener("token", restart, { signal: restarted });
      events.addEventListener("written", restart, { signal: restarted });
      events.addEventListener("quorum", () => STALE_READABLE.test(url) && (quorum.lost || index) && restart(), { signal: restarted });
      document.addEventListener("visibilitychange", () => round.abort(), { signal: restarted });
      await sleep(await attempt(restarted), restarted);
      round.abort();
    }
  } finally {
    setConnectionError(url, null);
  }
}

const isTransient = (error) => error instanceof ApiError && (error.status < 400 || error.status >= 500 || error.status === 429);

/** Read a path that was last seen at `index`. A frozen agent or a dead host leaves the connection open, so this times out. */
async function readAfter(url, index, blocks, options) {
  // Repeated reads are stale: one that the leader holds would fail with it, and log an error in the console.
  const query = [blocks && `index=${index}&wait=${WAIT_S}s`, index && STALE_READABLE.test(url) && "stale"].filter(Boolean).join("&");
  const timeout = new AbortController();
  const timer = setTimeout(() => timeout.abort(), (RESPONSE_TIMEOUT_S + (blocks ? WAIT_S : 0)) * 1000);
  if (blocks) isBlocking = true;
  try {
    return await read(query ? `${url}${url.includes("?") ? "&" : "?"}${query}` : url, { ...options, signal: AbortSignal.any([options.signal, timeout.signal]) });
  } catch (error) {
    // A denial outlasts the timeout if the user is asked for a token meanwhile.
    throw timeout.signal.aborted && !error.status ? new ApiError(0, "This node is not responding.") : error;
  } finally {
    clearTimeout(timer);
    if (blocks) isBlocking = false;
  }
}

function setConnectionError(url, problem) {
  if (connectionErrors.get(url)?.message === problem?.message) return;
  if (problem) connectionErrors.set(url, problem);
  else connectionErrors.delete(url);
  events.dispatchEvent(new CustomEvent("state", { detail: [...connectionErrors.values()][0] ?? null }));
}

/** Wait until the token changes, or `signal` is aborted. */
export const nextToken = (signal) => until(signal, (done, ended) => events.addEventListener("token", done, { signal: ended }));

async function whenVisible(signal) {
  while (document.hidden && !signal.aborted) await until(signal, (done, ended) => document.addEventListener("visibilitychange", done, { signal: ended }));
}

/** Wait for a time, or until `signal` is aborted. */
export const sleep = (ms, signal) => until(signal, (done) => setTimeout(done, ms));

/** Wait until `signal` is aborted, or `start` calls its first argument. Its second is aborted when the wait ends. */
function until(signal, start) {
  if (signal.aborted) return Promise.resolve();
  const ended = new AbortController();
  return new Promise((resolve) => {
    signal.addEventListener("abort", resolve, { signal: ended.signal });
    start(resolve, ended.signal);
  }).finally(() => ended.abort());
}
