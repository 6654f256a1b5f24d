// The cluster view's list of peerings, with the state of each link and the services that cross it.
import { h } from "../dom.js";
import { gapOfRow } from "../gaps.js";
import { health } from "../parts/badge.js";
import { ms } from "../parts/format.js";
import { renderIfChanged, renderKeyed } from "../parts/keyed.js";
import { duration, problem } from "./links.js";

const NAMES_MAX = 8;
const STATES = { PENDING: ["warning", "Waiting for the token to be used"], ESTABLISHING: ["warning", "Establishing"], TERMINATED: ["critical", "Deleted by the peer"] };
const TONES = { passing: "good", warning: "warn", critical: "bad" };

/** Return `{ element, update(status, gap) }`. The element is hidden in a cluster without peerings. */
export function peeringLinks() {
  const list = h("ul", {});
  const alerts = h("div", {});
  const own = h("div", { class: "site" }, h("b", {}, "This cluster"));
  const element = h("section", { class: "card federation", "aria-label": "Peers", hidden: true }, h("h2", {}, "Peers"), h("div", { class: "links" }, own, list), alerts);
  function update({ Peerings = [], Troubles }, gap) {
    const problems = Troubles.filter(({ Cause }) => Cause.startsWith("peering-"));
    element.hidden = !Peerings.length;
    renderKeyed(list, Peerings.map((row) => ({ ...row, gap: gapOfRow(gap) })), JSON.stringify, (row) => ({ element: peering(row) }));
    renderIfChanged(alerts, problems, () => h("ul", { class: "alerts" }, problems.map(problem)));
  }
  return { element, update };
}

function stateOf({ State, RoundTripMs, DownForMs }) {
  if (State in STATES) return STATES[State];
  return RoundTripMs === null ? ["critical", `Down for ${duration(DownForMs)}`] : ["passing", `Active, RTT ${ms(RoundTripMs)}`];
}

function peering(row) {
  const [status, text] = stateOf(row);
  const site = h("div", { class: "site" }, h("b", {}, row.Name), services("Imported", row.Imported), services("Exported", row.Exported));
  return h("li", { class: TONES[status] }, h("div", { class: "wire" }, health(row.gap, status, text)), site);
}

function services(label, names) {
  const more = names.length > NAMES_MAX ? ` and ${names.length - NAMES_MAX} more` : "";
  return h("p", {}, h("span", { class: "faint" }, `${label}: `), names.slice(0, NAMES_MAX).join(", ") || "none", more);
}
