// A service's canary rollout: its steps, the figures of both versions, and the buttons that steer it.
import { send } from "../api.js";
import { h, patch } from "../dom.js";
import { gapOfRow } from "../gaps.js";
import { badge } from "../parts/badge.js";
import { confirm } from "../parts/dialog.js";
import { figure } from "../parts/figure.js";
import { ms, plural, share } from "../parts/format.js";
import { toast } from "../parts/toast.js";

const BADGES = {
  waiting: ["Waiting", "note"],
  running: ["Running", "note"],
  paused: ["Paused", "warn"],
  promoted: ["Promoted", "good"],
  "rolled-back": ["Rolled back", "bad"],
};
const ENDED = { text: "These are the figures at the end of the rollout. They are no longer updated.", isStale: true };
const hasEnded = ({ State }) => ["promoted", "rolled-back"].includes(State);
const COLUMNS = ["Version", "Healthy", "Calls", "Errors", "p50", "p95", "4xx"];

/** Return the card, which is hidden while the service has no rollout, and the function that keeps it current. */
export function canaryCard(page, service) {
  let status = null;
  const title = h("h2", {});
  const details = h("div", {});
  // The buttons are never replaced, so that an update cannot swallow a click or the focus.
  const button = (label, style, onclick) => h("button", { class: `button ${style}`, type: "button", onclick }, label);
  const pause = button("Pause", "", () => act(status.State === "paused" ? "resume" : "pause", status));
  const promote = button("Promote", "primary", () => ask("Promote", `All calls to ${service} go to it at once.`));
  const abort = button("Abort", "danger", () => ask("Abort", `All calls to ${service} return to the stable version.`));
  const actions = h("div", { class: "actions" }, pause, promote, abort);
  const element = h("section", { class: "card canary", "aria-label": "Canary", hidden: true }, h("header", {}, title, actions), details);

  async function ask(label, effect) {
    const named = status;
    if (await confirm(`${label} ${named.To}?`, effect, label, { danger: label === "Abort" })) await act(label.toLowerCase(), named);
  }

  /** The server refuses if another rollout has replaced the given one. */
  async function act(Action, { ID }) {
    try {
      draw(await send("POST", `/v1/canary/${encodeURIComponent(service)}`, { Action, ID }), null);
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  function draw(latest, gap) {
    status = latest;
    element.hidden = !status;
    if (!status) return;
    element.dataset.state = status.State;
    actions.hidden = hasEnded(status);
    patch(pause, status.State === "paused" ? "Resume" : "Pause");
    patch(title, "Canary ", h("code", { dir: "auto" }, status.To), " ", badge(...BADGES[status.State]));
    const schedule = `A step needs ${status.Every} and ${plural(status.MinCalls, "call")} to each version.`;
    patch(details, h("p", {}, explanation(status)), steps(status), figures(status, gap), h("p", { class: "after faint" }, gap?.text ?? (hasEnded(status) ? ENDED.text : schedule)));
  }

  const onRows = (rows, gap) => draw(rows.find((row) => row.Service === service), gapOfRow(gap));
  return { element, follow: () => page.follow("/v1/canaries", onRows, { block: false }) };
}

const explanation = ({ WaitsFor, Reason }) => (WaitsFor ? `Needs ${WaitsFor}.` : `${Reason[0].toUpperCase()}${Reason.slice(1)}.`);

function steps({ Steps, Step, State }) {
  const current = State === "promoted" ? Steps.length : Step;
  const item = (weight, index) => h("li", { class: index + 1 < current ? "passed" : null, "aria-current": index + 1 === current ? "step" : null }, `${weight} %`);
  return h("ol", { "aria-label": "Steps" }, Steps.map(item));
}

function figures(status, statusGap) {
  const gap = hasEnded(status) ? ENDED : statusGap;
  const row = (name) => {
    const { HealthyInstances, Calls, Errors, ClientErrors, P50Ms, P95Ms } = status[name];
    const measured = [[Errors / Calls, share], [P50Ms, ms], [P95Ms, ms], [ClientErrors / Calls, share]].map(([value, format]) => figure(gap, Calls ? value : undefined, format));
    const cells = [figure(gap, HealthyInstances), figure(gap, Calls), ...measured];
    return h("tr", {}, h("th", { scope: "row" }, name), cells.map((cell) => h("td", {}, cell)));
  };
  const head = h("tr", {}, COLUMNS.map((text) => h("th", { scope: "col" }, text)));
  return h("table", { "aria-label": "Versions" }, h("thead", {}, head), h("tbody", {}, row("Stable"), row("Canary")));
}
