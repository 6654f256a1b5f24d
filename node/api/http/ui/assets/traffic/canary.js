// A service's canary rollout: its steps, the figures of both versions, and the buttons that steer it.
import { send } from "../api.js";
import { h, patch } from "../dom.js";
import { badge } from "../parts/badge.js";
import { confirm } from "../parts/dialog.js";
import { count, ms, plural, share } from "../parts/format.js";
import { toast } from "../parts/toast.js";

const BADGES = {
  waiting: ["Waiting", "note"],
  running: ["Running", "note"],
  paused: ["Paused", "warn"],
  promoted: ["Promoted", "good"],
  "rolled-back": ["Rolled back", "bad"],
};
const COLUMNS = ["Version", "Healthy", "Calls", "Errors", "p50", "p95", "4xx"];

/** Return the card, which is hidden while the service has no rollout, and the function that keeps it current. */
export function canaryCard(page, service) {
  let status = null;
  const title = h("h2", {});
  const details = h("div", {});
  // The buttons are never replaced, so that an update cannot swallow a click or the focus.
  const button = (label, style, onclick) => h("button", { class: `button ${style}`, type: "button", onclick }, label);
  const pause = button("Pause", "", () => act("pause", status));
  const resume = button("Resume", "", () => act("resume", status));
  const promote = button("Promote", "primary", () => ask("Promote", `All calls to ${service} go to it at once.`));
  const abort = button("Abort", "danger", () => ask("Abort", `All calls to ${service} return to the stable version.`));
  const actions = h("div", { class: "actions" }, pause, resume, promote, abort);
  const element = h("section", { class: "card canary", "aria-label": "Canary", hidden: true }, h("header", {}, title, actions), details);

  async function ask(label, effect) {
    const named = status;
    if (await confirm(`${label} ${named.To}?`, effect, label, { danger: label === "Abort" })) await act(label.toLowerCase(), named);
  }

  /** The server refuses if another rollout has replaced the given one. */
  async function act(Action, { ID }) {
    try {
      draw(await send("POST", `/v1/canary/${encodeURIComponent(service)}`, { Action, ID }));
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  function draw(latest) {
    status = latest;
    element.hidden = !status;
    if (!status) return;
    element.dataset.state = status.State;
    actions.hidden = ["promoted", "rolled-back"].includes(status.State);
    pause.hidden = status.State === "paused";
    resume.hidden = !pause.hidden;
    patch(title, "Canary ", h("code", { dir: "auto" }, status.To), " ", badge(...BADGES[status.State]));
    const schedule = `A step needs ${status.Every} and ${plural(status.MinCalls, "call")} to each version.`;
    patch(details, h("p", {}, explanation(status)), steps(status), figures(status), h("p", { class: "after faint" }, schedule));
  }

  const onRows = (rows) => draw(rows.find((row) => row.Service === service));
  return { element, follow: () => page.follow("/v1/canaries", onRows, { block: false }) };
}

const explanation = ({ WaitsFor, Reason }) => (WaitsFor ? `Needs ${WaitsFor}.` : `${Reason[0].toUpperCase()}${Reason.slice(1)}.`);

function steps({ Steps, Step, State }) {
  const current = State === "promoted" ? Steps.length : Step;
  const item = (weight, index) => h("li", { class: index + 1 < current ? "passed" : null, "aria-current": index + 1 === current ? "step" : null }, `${weight} %`);
  return h("ol", { "aria-label": "Steps" }, Steps.map(item));
}

function figures(status) {
  const row = (name) => {
    const { HealthyInstances, Calls, Errors, ClientErrors, P50Ms, P95Ms } = status[name];
    const measured = Calls ? [share(Errors / Calls), ms(P50Ms), ms(P95Ms), share(ClientErrors / Calls)] : ["–", "–", "–", "–"];
    const cells = [count(HealthyInstances), count(Calls), ...measured];
    return h("tr", {}, h("th", { scope: "row" }, name), cells.map((text) => h("td", {}, text)));
  };
  const head = h("tr", {}, COLUMNS.map((text) => h("th", { scope: "col" }, text)));
  return h("table", { "aria-label": "Versions" }, h("thead", {}, head), h("tbody", {}, row("Stable"), row("Canary")));
}
