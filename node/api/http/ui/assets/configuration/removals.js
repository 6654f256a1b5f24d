// Asks before a save that removes stored settings.
import { h } from "../dom.js";
import { scopeNote } from "../datacenters/scope.js";
import { confirm } from "../parts/dialog.js";
import { plural } from "../parts/format.js";
import { removedSettings } from "./forms/compare.js";
import { isGlobalKind } from "./kinds.js";

const VALUE_LENGTH_MAX = 60;
const shortened = (text) => (text.length > VALUE_LENGTH_MAX ? `${text.slice(0, VALUE_LENGTH_MAX)}…` : text);

/** Return whether `entry` may replace `stored`: it removes nothing, or the user agrees. */
export async function confirmRemovals(stored, entry) {
  const removed = removedSettings(stored, entry);
  if (!removed.length) return true;
  const lines = removed.map(([path, value]) => [h("code", { dir: "auto" }, `${path}: ${shortened(JSON.stringify(value))}`), h("br", {})]);
  return confirm(`Remove ${plural(removed.length, "stored setting")}?`, lines, "Remove and save", { danger: true, scope: scopeNote(isGlobalKind(entry.Kind)) });
}
