// Says in which datacenters a write applies. Datacenters with the same primary share their global objects.
import { h } from "../dom.js";
import { onStatus } from "../status.js";

const list = (names) => new Intl.ListFormat("en").format(names.toSorted());

/** The selected datacenter, and all federated ones. */
let current = "";
let names = [];
/** Each datacenter's primary, if it is known. */
let primaries = new Map();

/** Return the datacenters that a write of a global object applies in; "" if that is only the selected one. */
export function globalScope() {
  const primary = primaries.get(current);
  if (!primary) return names.length > 1 ? `${current} and any datacenter that shares its primary` : "";
  const shared = [...new Set([primary, ...names.filter((name) => primaries.get(name) === primary)])];
  const unknown = names.filter((name) => !primaries.get(name) && !shared.includes(name));
  if (unknown.length) return `${list(shared)}, and possibly in ${list(unknown)}`;
  return shared.length > 1 ? list(shared) : "";
}

/** Set whether the object that a note describes is global. */
export function setScope(note, isGlobal) {
  const shared = isGlobal && globalScope();
  const text = shared ? `Applies in ${shared}.` : names.length > 1 ? `Applies only in ${current}.` : "";
  note.dataset.global = isGlobal;
  note.hidden = !text;
  if (note.textContent !== text) note.textContent = text;
  return note;
}

/** Return a note for an editor or a dialog. It stays current, and is hidden without a federation. */
export const scopeNote = (isGlobal) => setScope(h("p", { class: "scope" }), isGlobal);

const redraw = () => document.querySelectorAll("p.scope").forEach((note) => setScope(note, note.dataset.global === "true"));

export function setDatacenters(selected, all) {
  [current, names] = [selected, all];
  redraw();
}

onStatus(({ Datacenters }) => {
  primaries = new Map(Datacenters.map(({ Name, Primary }) => [Name, Primary]));
  redraw();
});
