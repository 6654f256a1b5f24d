// Counts, rates and totals. Each is drawn with the gap of the responses that it comes from; see gaps.js.
//
//     figure(gap, 18, perSecond)    // complete: "18/s"; filtered: "18/s partial"; stale: "18/s stale"; failed: "unknown"
//     figure(gap, 0)                // complete: "0"; filtered: "hidden"
import { h } from "../dom.js";
import { stateOf } from "../gaps.js";
import { count } from "./format.js";

/** By state: what replaces a value that is not known, and what follows one that is. */
const UNKNOWN = { complete: "–", stale: "–", loading: "…", filtered: "hidden", partial: "unknown", failed: "unknown" };
const MARKS = { filtered: "partial", partial: "partial", stale: "stale" };

/** Return a figure. `value` is undefined if there is none. `format` turns it into text or nodes. */
export function figure(gap, value, format = count) {
  const state = stateOf(gap);
  const attributes = { class: "figure", data: { state }, title: gap?.text };
  if (!isKnown(gap, value)) return h("span", { ...attributes, class: "figure faint" }, UNKNOWN[state]);
  return h("span", attributes, format(value), MARKS[state] && h("small", {}, ` ${MARKS[state]}`));
}

/** A zero is known only if nothing is missing. */
function isKnown(gap, value) {
  if (value === undefined || gap?.isFailure || stateOf(gap) === "loading") return false;
  return value !== 0 || !gap || Boolean(gap.isStale);
}

/** Return the word that follows a figure with this gap, if any. */
export const markOf = (gap) => MARKS[stateOf(gap)];

/** Return a figure as text, for a drawing or a label. */
export const figureText = (...given) => figure(...given).textContent;

/** Return an element, which must be a figure. */
export function requireFigure(element) {
  if (!element?.classList?.contains("figure")) throw new TypeError(`Expected a figure with its gap, but got: ${element}`);
  return element;
}

/** Return a figure with its label, as an item of `dl.figures`. `style`: its classes. */
export const labelled = (label, element, style) => h("div", { class: style || null }, h("dt", {}, label), h("dd", {}, requireFigure(element)));
