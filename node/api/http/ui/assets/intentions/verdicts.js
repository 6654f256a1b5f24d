// Whether one service may call another. The node decides that with the sidecars' code, and pages only show it.
import { evaluate } from "../api.js";
import { PAIR } from "./rows.js";

const PAIRS_MAX = 1000;
const RETRY_MS = 3000;
const EFFECTS = { allowed: "allow", denied: "deny" };

/**
 * Return a verdict for each `[source, destination]`. `change`: the `Intentions` and `Delete` to assume. `options`: see `read`.
 *
 * `overall` is "allow" if all calls pass, "deny" if none does, and otherwise "requests". `decided` is the one of the
 * `intentions` that decides, if any, and `overrides` are those that decide otherwise for some instances. `isPartial`:
 * the token may not read every intention.
 */
export async function verdictsOf(pairs, intentions, change = {}, options = {}) {
  const byId = new Map(intentions.map((row) => [row.ID, row]));
  const rows = [];
  for (let start = 0; start < pairs.length; start += PAIRS_MAX) {
    const { data, gap } = await evaluate("/v1/mesh/verdicts", { ...change, Pairs: pairs.slice(start, start + PAIRS_MAX) }, { quiet: true, ...options });
    rows.push(...data.map((row) => ({ ...row, gap })));
  }
  return rows.map((row) => ({
    overall: EFFECTS[row.Verdict] ?? "requests",
    isAllowed: row.Allowed,
    isPartial: Boolean(row.gap?.isHidden),
    decided: byId.get(row.Intention),
    overrides: row.Overrides.map((id) => byId.get(id)).filter(Boolean),
  }));
}

/**
 * Return a function like `verdictsOf` that returns at once, with the last known verdicts by `PAIR`.
 * If its arguments have changed, it asks the node, and then calls `redraw`. After an error, no verdict is known.
 */
export function liveVerdicts(redraw, signal) {
  let known = new Map();
  let asked = {};
  let isLoading = false;
  const redrawIfShown = () => signal.aborted || redraw();

  async function load(pairs, intentions, change) {
    isLoading = true;
    try {
      const verdicts = await verdictsOf(pairs, intentions, change);
      known = new Map(pairs.map((pair, n) => [PAIR(...pair), verdicts[n]]));
    } catch (error) {
      known = new Map();
      if (error.status !== 400) setTimeout(retry, RETRY_MS);
    }
    isLoading = false;
    redrawIfShown();
  }

  function retry() {
    asked = {};
    redrawIfShown();
  }

  return (pairs, intentions, change) => {
    const question = JSON.stringify([pairs, change]);
    if (!isLoading && (question !== asked.question || intentions !== asked.intentions)) {
      asked = { question, intentions };
      load(pairs, intentions, change);
    }
    return known;
  };
}
