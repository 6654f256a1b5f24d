// What the history keeps of a deletion.
import { read } from "../api.js";
import { plural } from "../parts/format.js";

/** Return whether a deletion can be undone, in words. `selector`: its `object`, or the `prefix` of its keys. */
export async function undoForecast(selector) {
  try {
    const { KeepsValues, Lost, LostCount } = (await read(`/v1/history/deletion?${new URLSearchParams(selector)}`, { quiet: true })).data;
    if (LostCount && selector.object) return `This cannot be undone: ${Lost[0].Reason}.`;
    if (!KeepsValues) return "This cannot be undone: the cluster keeps no old values.";
    return LostCount ? describeLoss(Lost[0], LostCount) : "You can undo this in History.";
  } catch (error) {
    return `It is not known whether this can be undone: ${error.message}`;
  }
}

/** Name the first of the objects that an undo cannot bring back, and their number. */
export function describeLoss({ Object: id, Reason }, number) {
  return `An undo cannot bring back ${id} (${Reason})${number > 1 ? ` and ${plural(number - 1, "other object")}` : ""}.`;
}

/** Return the request IDs that make several writes one line of the history; see raftstate/model/values/operations.py. */
export function operationIds(writes) {
  const operation = [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
  return Array.from({ length: writes }, (_, n) => `operation:${operation}:${writes > 1 ? n + 1 : 0}`);
}
