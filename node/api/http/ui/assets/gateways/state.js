// How the state and the traffic of a gateway's parts are displayed.
import { h } from "../dom.js";
import { withCommands } from "../mesh/cards.js";
import { health } from "../parts/badge.js";
import { figure, labelled } from "../parts/figure.js";
import { ms, perSecond, share } from "../parts/format.js";

const STATES = { working: ["passing", "Working"], failing: ["critical", "Failing"], unknown: ["none", "Unknown"] };
const ERRORS_WARN = 0.01;

export const isFailing = (part) => part.Health.State === "failing";
export const errorShare = (traffic) => (traffic?.RequestsPerSecond ? Math.min(1, traffic.ErrorsPerSecond / traffic.RequestsPerSecond) : 0);
export const hasErrors = (part) => errorShare(part.Traffic) >= ERRORS_WARN;

/** Return the CSS class of a listener, route or service. */
export const toneOf = (part) => (isFailing(part) ? "bad" : hasErrors(part) ? "warn" : part.Traffic?.RequestsPerSecond ? "live" : "still");

/** Whether a listener or route works, but has errors or a route that fails. */
export const isDegraded = (part, routes = []) => part.Health.State === "working" && (hasErrors(part) || routes.some((route) => isFailing(route) || hasErrors(route)));

/** Return a gateway in which every `Health` is unknown once its request fails. The server does so if ACLs hide something. */
export function asCurrent(gateway, gap) {
  if (!gap?.isFailure) return gateway;
  return JSON.parse(JSON.stringify(gateway), (key, value) => (key === "Health" ? { State: "unknown", Text: gap.text } : value));
}

/** Return the badge of a `Health`, which has a state for what is not known; see `asCurrent`. */
export const stateBadge = ({ State }) => health(null, ...(STATES[State] ?? STATES.unknown));

export const warningBadge = (label) => health(null, "warning", label);

/** Return the badge of a listener or route. */
export const partBadge = (part, degraded) => (degraded ? warningBadge("Degraded") : stateBadge(part.Health));

const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}`;

/** Return why something does not work, and how to fix it; null if it works. */
export const explanation = ({ State, Text, Remedy }) =>
  Text && (State !== "working" || Remedy)
    ? h("div", { class: State === "failing" ? "reason" : "reason warn" }, h("p", {}, Text), Remedy && h("p", { class: "remedy" }, withCommands(Remedy)))
    : null;

export const note = ({ Text }) => Text && h("p", { class: "faint" }, sentence(Text), ".");

/** Return the share of the requests that failed, as a figure. `traffic` is null if they are not counted. */
export const errorFigure = (gap, traffic) => figure(gap, traffic?.RequestsPerSecond ? errorShare(traffic) : undefined, share);

/** Return rate, errors and latency as the items of a description list. */
export function trafficFigures(gap, traffic, { tcp = false } = {}) {
  const requests = traffic.RequestsPerSecond;
  const figures = [
    labelled(tcp ? "Connections" : "Requests", figure(gap, requests, perSecond)),
    labelled("Errors", errorFigure(gap, traffic), errorShare(traffic) >= ERRORS_WARN && "bad"),
  ];
  if (tcp) return figures;
  return [
    ...figures,
    "ClientErrorsPerSecond" in traffic && labelled("4xx", figure(gap, requests ? Math.min(1, traffic.ClientErrorsPerSecond / requests) : undefined, share)),
    labelled("p50", figure(gap, traffic.P50Ms || undefined, ms), "wide"),
    labelled("p99", figure(gap, traffic.P99Ms || undefined, ms)),
  ];
}
