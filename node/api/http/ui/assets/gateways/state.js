// How the state and the traffic of a gateway's parts are displayed.
import { h } from "../dom.js";
import { withCommands } from "../mesh/cards.js";
import { health } from "../parts/badge.js";
import { ms, rate, share } from "../parts/format.js";

const STATES = { working: ["passing", "Working"], failing: ["critical", "Failing"], unknown: ["none", "Unknown"] };
const ERRORS_WARN = 0.01;

export const isFailing = (part) => part.Health.State === "failing";
export const errorShare = (traffic) => (traffic?.RequestsPerSecond ? Math.min(1, traffic.ErrorsPerSecond / traffic.RequestsPerSecond) : 0);
export const hasErrors = (part) => errorShare(part.Traffic) >= ERRORS_WARN;

/** Return the CSS class of a listener, route or service. */
export const toneOf = (part) => (isFailing(part) ? "bad" : hasErrors(part) ? "warn" : part.Traffic?.RequestsPerSecond ? "live" : "still");

/** Whether a listener or route works, but has errors or a route that fails. */
export const isDegraded = (part, routes = []) => part.Health.State === "working" && (hasErrors(part) || routes.some((route) => isFailing(route) || hasErrors(route)));

/** Return a gateway's `Health`, which is unknown once its request fails. */
export const asCurrent = (state, gap) => (gap?.isFailure ? { State: "unknown", Text: gap.text } : state);

export const stateBadge = ({ State }) => health(...(STATES[State] ?? STATES.unknown));

/** Return the badge of a listener or route. */
export const partBadge = (part, degraded) => (degraded ? health("warning", "Degraded") : stateBadge(part.Health));

const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}`;

/** Return why something does not work, and how to fix it; null if it works. */
export const explanation = ({ State, Text, Remedy }) =>
  Text && (State !== "working" || Remedy)
    ? h("div", { class: State === "failing" ? "reason" : "reason warn" }, h("p", {}, Text), Remedy && h("p", { class: "remedy" }, withCommands(Remedy)))
    : null;

export const note = ({ Text }) => Text && h("p", { class: "faint" }, sentence(Text), ".");

/** Return rate, errors and latency as the items of a description list. */
export function trafficFigures(traffic, { tcp = false } = {}) {
  const figure = (label, value, tone) => h("div", { class: tone ?? null }, h("dt", {}, label), h("dd", {}, value));
  const requests = traffic.RequestsPerSecond;
  const figures = [
    figure(tcp ? "Connections" : "Requests", `${rate(requests)}/s`),
    figure("Errors", requests ? share(errorShare(traffic)) : "–", errorShare(traffic) >= ERRORS_WARN ? "bad" : null),
  ];
  if (tcp) return figures;
  return [
    ...figures,
    "ClientErrorsPerSecond" in traffic && figure("4xx", requests ? share(Math.min(1, traffic.ClientErrorsPerSecond / requests)) : "–"),
    figure("p50", traffic.P50Ms ? ms(traffic.P50Ms) : "–", "wide"),
    figure("p99", traffic.P99Ms ? ms(traffic.P99Ms) : "–"),
  ];
}
