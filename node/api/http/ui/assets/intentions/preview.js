// Previews the effect of a change of intentions on live calls. The node evaluates it as the sidecars would.
import { sendFiltered } from "../api.js";
import { fill, h } from "../dom.js";
import { plural, rate } from "../parts/format.js";
import { icon } from "../parts/icon.js";

const ROWS_MAX = 6;
const DEBOUNCE_MS = 200;
const GROUPS = [
  ["cut", "bad", "cross", "Blocks live calls"],
  ["depends", "note", "warning", "May block calls"],
  ["allowed", "good", "check", "Allows calls that are currently denied"],
];

const figures = (effect, traffic) => {
  if (effect.Source === "*") return "unknown calls";
  if (effect.Path) return `${effect.Method} ${effect.Path}`;
  // The page has the rates of only one datacenter.
  const pair = effect.Datacenter ? null : traffic?.Pairs.find((one) => one.Source === effect.Source && one.Destination === effect.Destination);
  if (pair?.RefusalsPerSecond) return `${rate(pair.RefusalsPerSecond)} rejected/s`;
  if (pair?.CallsPerSecond) return `${rate(pair.CallsPerSecond)} calls/s`;
  if (effect.Datacenter && !effect.Calls) return effect.Effect === "allowed" ? "rejected calls" : "open connections";
  return plural(effect.Calls || pair?.Refusals || 0, "call");
};

/** Return the difference from `before` to `after`, as the body for `/v1/mesh/simulate`. */
const change = (before, after) => {
  const kept = new Set(after);
  return { Resolve: true, Intentions: after.filter((row) => !before.includes(row)), Delete: before.filter((row) => !kept.has(row)).map((row) => row.ID) };
};

/**
 * Return a preview: its `element`, and `show(before, after)`, which takes the current and proposed intentions.
 * `state`: the current `{traffic}`.
 */
export function preview(state) {
  const element = h("section", { class: "preview", "aria-live": "polite", "aria-label": "Effect on live calls" });
  const showHint = (...text) => fill(element, h("p", { class: "hint" }, ...text));
  let latestBody = "";
  let timer = 0;
  const simulate = async (body) => {
    let effects, isFiltered;
    try {
      ({ data: effects, isFiltered } = await sendFiltered("PUT", "/v1/mesh/simulate", body));
    } catch (error) {
      if (body === latestBody) showHint(`Cannot preview the effect on live calls: ${error.message}`);
      return;
    }
    if (body !== latestBody) return;
    const content = GROUPS.map(([name, ...style]) => [effects.filter((one) => one.Effect === name && !one.Unchecked), style]).filter(([found]) => found.length);
    const unchecked = effects.filter((one) => one.Unchecked).map((one) => h("div", { class: "effect bad" }, h("h3", {}, icon("warning"), `Calls in ${one.Datacenter} may be affected`), h("p", {}, one.Reason)));
    if (!effects.length && !isFiltered) return showHint(icon("check"), " No observed call would be blocked or newly allowed.");
    fill(element, content.map(([found, style]) => group(...style, found, state.traffic)), unchecked, isFiltered && incomplete());
  };
  return {
    element,
    show(before, after) {
      const body = JSON.stringify(change(before, after));
      if (body === latestBody) return;
      latestBody = body;
      clearTimeout(timer);
      timer = setTimeout(() => simulate(body), DEBOUNCE_MS);
    },
  };
}

const incomplete = () =>
  h("div", { class: "effect bad" }, h("h3", {}, icon("warning"), "This preview may be incomplete"), h("p", {}, "Calls from or to services that your token cannot read are omitted, and this change may block them."));

const group = (tone, iconName, title, effects, traffic) =>
  h(
    "div",
    { class: `effect ${tone}` },
    h("h3", {}, icon(iconName), title),
    h(
      "ul",
      {},
      effects
        .toSorted((a, b) => b.Calls - a.Calls)
        .slice(0, ROWS_MAX)
        .map((one) => h("li", {}, h("span", { dir: "auto" }, h("bdi", {}, one.Source), " → ", h("bdi", {}, one.Destination), one.Datacenter && ` in ${one.Datacenter}`), h("span", { class: "faint" }, figures(one, traffic)), one.Effect === "depends" && h("p", { class: "hint" }, one.Reason))),
      effects.length > ROWS_MAX && h("li", { class: "faint" }, `and ${plural(effects.length - ROWS_MAX, "more")}`),
    ),
  );
