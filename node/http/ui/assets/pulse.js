// Polls the mesh status (the data behind `lictor status`) while the page is visible, for the page frame and for
// the mesh view.
//
//     onBeat((status) => …, page.signal);    // now, if a status is known, and on each response
import { ApiError, follow } from "./api.js";

const beats = new EventTarget();
let latest = null;
let asking = new AbortController();

/** Start polling at this interval, in seconds. */
export async function beat(everyS) {
  asking.abort();
  asking = new AbortController();
  const told = (status) => {
    latest = status;
    beats.dispatchEvent(new Event("beat"));
  };
  try {
    await follow("/v1/mesh/status", told, asking.signal, { everyS, block: false });
  } catch (error) {
    if (!(error instanceof ApiError)) throw error; // the token lacks permission
  }
}

/** Call `act` with each response, until `signal` is aborted. */
export function onBeat(act, signal) {
  if (latest) act(latest);
  beats.addEventListener("beat", () => act(latest), { signal });
}
