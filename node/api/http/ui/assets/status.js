// Polls the mesh status (the data behind `lictor status`) while the page is visible, for the page frame and for
// the mesh view.
//
//     onStatus((status, gap) => …, page.signal);    // now, if a status is known, and on each response
import { ApiError, events } from "./api.js";
import { follow } from "./follow.js";
import { NOT_LOADED, gapOfRow } from "./gaps.js";

const updates = new EventTarget();
let latest = null;
let polling = new AbortController();
let intervalS = 0;

events.addEventListener("token", () => {
  latest = null;
  pollStatus(intervalS); // the previous token may have been refused
});

/** Start polling at this interval, in seconds. */
export async function pollStatus(everyS) {
  intervalS = everyS;
  polling.abort();
  polling = new AbortController();
  const onResponse = (status, gap) => {
    latest = [status, gap];
    updates.dispatchEvent(new Event("beat"));
  };
  try {
    await follow("/v1/mesh/status", onResponse, polling.signal, { everyS, block: false, known: latest?.[0] });
  } catch (error) {
    if (!(error instanceof ApiError)) throw error; // the token lacks permission
    updates.dispatchEvent(new CustomEvent("refused", { detail: error }));
  }
}

/** Call `listener` with the ApiError if the status is not available, which ends the polling. */
export const onStatusError = (listener) => updates.addEventListener("refused", ({ detail }) => listener(detail));

/** Return the gap that the status leaves in a service's health. What ACLs hide is among the gaps of the view's own data. */
export const statusGap = () => (latest ? gapOfRow(latest[1]) : NOT_LOADED);

/** Call `listener` with each response, until `signal` is aborted. */
export function onStatus(listener, signal) {
  if (latest) listener(...latest);
  updates.addEventListener("beat", () => listener(...latest), { signal });
}
