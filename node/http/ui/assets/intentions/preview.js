// Previews the effect of a change of intentions on live calls. The node evaluates it as the sidecars would.
import { send } from "../api.js";
import { fill, h } from "../dom.js";
import { plural, rate } from "../parts/format.js";
import { icon } from "../parts/icon.js";

const SHOWN = 6;
const PAUSE_MS = 200;
const GROUPS = [
  ["cut", "bad", "cross", "Blocks live calls"],
  ["allowed", "good", "check", "Allows calls that are currently denied"],
  ["depends", "note", "info", "Depends on the request"],
];

const figures = (effect, traffic) => {
  if (effect.Path) return `${effect.Method} ${effect.Path}`;
  const pair = traffic?.Pairs.find((one) => one.Source === effect.Source && one.Destination === effect.Destination);
  if (pair?.RefusalsPerSecond) return `${rate(pair.RefusalsPerSecond)} rejected/s`;
  if (pair?.CallsPerSecond) return `${rate(pair.CallsPerSecond)} calls/s`;
  return plural(effect.Calls || pair?.Refusals || 0, "call");
};

/** Return the difference from `before` to `after`, as the body for `/v1/mesh/simulate`. */
const change = (before, after) => {
  const kept = new Set(after);
  return { Intentions: after.filter((row) => !before.includes(row)), Delete: before.filter((row) => !kept.has(row)).map((row) => row.ID) };
};

/**
 * Return a preview: its `element`, and `show(before, after)`, which takes the current and proposed intentions.
 * `state`: the current `{traffic}`.
 */
export function preview(state) {
  const element = h("section", { class: "preview", "aria-live": "polite", "aria-label": "Effect on live calls" });
  const say = (...text) => fill(element, h("p", { class: "hint" }, ...text));
  let asked = "";
  let timer = 0;
  const ask = async (body) => {
    let effects;
    try {
      effects = await send("PUT", "/v1/mesh/simulate", body);
    } catch (error) {
      if (body === asked) say(`Cannot preview the effect on live calls: ${error.message}`);
      return;
    }
    if (body !== asked) return;
    const content = GROUPS.map(([name, ...how]) => [effects.filter((one) => one.Effect === name), how]).filter(([found]) => found.length);
    if (!content.length) return say(icon("check"), " No observed call would be blocked or newly allowed.");
    fill(element, content.map(([found, how]) => group(...how, found, state.traffic)));
  };
  return {
    element,
    show(before, after) {
      const body = JSON.stringify(change(before, after));
      if (body === asked) return;
      asked = body;
      clearTimeout(timer);
      timer = setTimeout(() => ask(body), PAUSE_MS);
    },
  };
}

const group = (tone, sign, title, effects, traffic) =>
  h(
    "div",
    { class: `effect ${tone}` },
    h("h3", {}, icon(sign), title),
    h(
      "ul",
      {},
      effects
        .toSorted((a, b) => b.Calls - a.Calls)
        .slice(0, SHOWN)
        .map((one) => h("li", {}, h("span", { dir: "auto" }, h("bdi", {}, one.Source), " → ", h("bdi", {}, one.Destination)), h("span", { class: "faint" }, figures(one, traffic)))),
      effects.length > SHOWN && h("li", { class: "faint" }, `and ${plural(effects.length - SHOWN, "more")}`),
    ),
  );
