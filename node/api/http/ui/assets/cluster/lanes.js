// A lane for each server, which shows when it led, followed or was down.
import { get } from "../api.js";
import { h, patch } from "../dom.js";
import { clock } from "../history/lines.js";
import { eventsOf, periodsOf } from "./periods.js";

const ELECTIONS_MAX = 12;
const REFRESH_MS = 5000;
const LABELS = { leader: "Leader", follower: "Follower", down: "Down", none: "No leader", unknown: "Unknown" };
const IN_OUTAGE = { alive: "none", failed: "down", unknown: "unknown" };

/** Return `element`, and `update(liveness)`, which takes each response of /v1/mesh/nodes. */
export function serverLanes(signal) {
  const element = h("div", { class: "lanes", hidden: true });
  let events = [];
  let loadAt = 0;
  let latest;

  const read = async (filters) => (await get(`/v1/history?${new URLSearchParams([...filters, ["brief", ""], ["stale", ""]])}`, { quiet: true, signal })).Entries;

  async function load(names) {
    const elections = await read([["kind", "raft"], ["limit", ELECTIONS_MAX]]);
    if (!elections.length || !names.length) return;
    const objects = names.flatMap((name) => [["object", `check/${name}/serfHealth`], ["object", `node/${name}`]]);
    events = eventsOf([...(await read([...objects, ["limit", 1000]])), ...elections], names);
  }

  async function update(liveness) {
    const hasChanged = JSON.stringify(liveness) !== JSON.stringify(latest);
    latest = liveness;
    const began = Date.now();
    if (began >= loadAt || (hasChanged && loadAt < Infinity)) {
      loadAt = Infinity;
      await load(liveness.Nodes.filter((one) => one.Server).map((one) => one.Node)).catch(() => {}); // the list below shows the error
      loadAt = began + Math.max(REFRESH_MS, 20 * (Date.now() - began));
    }
    draw();
  }

  function draw() {
    const start = events.find((one) => ["elected", "lost"].includes(one.action))?.at;
    element.hidden = !start;
    if (!start) return;
    const last = events.at(-1).at;
    const end = Math.max(Date.now(), last + 1000);
    const lanes = latest.Nodes.filter((one) => one.Server).map(({ Node, State }) => {
      const periods = periodsOf(Node, events);
      // The history learns of an outage when it ends.
      if (latest.Outage && periods.at(-1)?.state !== IN_OUTAGE[State]) periods.push({ from: Math.max(last, Date.parse(latest.LastContact) || last), state: IN_OUTAGE[State] });
      return [h("b", { dir: "auto" }, Node), h("ol", { class: "lane", "aria-label": Node }, periods.map((one, n) => bar(one, periods[n + 1]?.from ?? end, start, end)))];
    });
    const legend = Object.entries(LABELS).map(([state, label]) => h("li", {}, h("span", { class: `period ${state}` }), label));
    patch(element, lanes, h("p", { class: "axis faint" }, clock(new Date(start).toISOString()), "now"), h("ul", { class: "legend", "aria-label": "Legend" }, legend));
  }

  return { element, update };
}

function bar({ from, state }, to, start, end) {
  const share = (ms) => `${(100 * ms) / (end - start)}%`;
  const title = `${LABELS[state]} from ${clock(from).textContent} to ${to === end ? "now" : clock(to).textContent}`;
  return h("li", { class: `period ${state}`, title, "aria-label": title, style: { "--from": share(from - start), "--length": share(to - from) } }, h("span", {}, LABELS[state]));
}
