// Statistics for one or more pairs of services, and the colour that represents them.
import { figure } from "../parts/figure.js";
import { ms, plural, rate, share, size } from "../parts/format.js";
import { isGateway } from "../parts/kinds.js";
import { onStatus } from "../status.js";

const ERRORS_WARN = 0.01;
const ERRORS_FAIL = 0.2;

/** Sum the statistics of pairs. Latencies take the maximum. */
export function total(pairs) {
  const sum = (name) => pairs.reduce((found, pair) => found + (pair[name] ?? 0), 0);
  const maximum = (name) => Math.max(0, ...pairs.map((pair) => pair[name]));
  const [calls, errors, refusals] = ["CallsPerSecond", "ErrorsPerSecond", "RefusalsPerSecond"].map(sum);
  const measuredCalls = pairs.filter(isMeasured).reduce((found, pair) => found + pair.CallsPerSecond, 0);
  const undelivered = pairs.filter(isUndelivered).reduce((found, pair) => found + pair.RefusalsPerSecond, 0);
  const attempts = measuredCalls + undelivered;
  const isTcp = pairs.every((pair) => pair.Protocol === "tcp");
  return {
    calls,
    refusals,
    errorShare: measuredCalls ? errors / measuredCalls : 0,
    failureShare: attempts ? (errors + undelivered) / attempts : 0,
    measured: attempts > 0 || !calls,
    active: sum("Active"),
    connections: isTcp ? sum("Active") : 0,
    bytes: isTcp ? sum("TCPBytesPerSecond") : 0,
    totalCalls: sum("Calls"),
    p50: maximum("P50Ms"),
    p99: maximum("P99Ms"),
    refused: pairs.some(isRejected),
    blocked: pairs.some(isBlocked),
    audited: pairs.some(isAudited),
  };
}

/** Return the statistics of the calls that each service receives, and that each gateway forwards, as `lictor top` does. */
export function totalsByService(traffic) {
  const received = Map.groupBy(traffic?.Pairs ?? [], (pair) => pair.Destination);
  const sent = Map.groupBy(traffic?.Pairs ?? [], (pair) => pair.Source);
  for (const { Service, Kind, Outside = [] } of traffic?.Sidecars ?? []) {
    if (!isGateway(Kind)) continue;
    const forwarded = [sent.get(Service), received.get(Service), ...Outside.map((one) => received.get(one.Service))];
    received.set(Service, [...new Set(forwarded.flatMap((pairs) => pairs ?? []))]);
  }
  const latencies = new Map((traffic?.Latencies ?? []).map((one) => [one.Service, { p50: one.P50Ms, p99: one.P99Ms }]));
  return new Map([...received].map(([name, pairs]) => [name, { ...total(pairs), ...latencies.get(name) }]));
}

/** Return the health that the error rate alone implies: critical, warning, or undefined. Denied calls do not count. */
export const errorStatus = (figures) => (figures?.failureShare >= ERRORS_FAIL ? "critical" : figures?.failureShare >= ERRORS_WARN ? "warning" : undefined);

export const ERROR_CLASSES = { critical: "bad-text", warning: "warn-text" };
export const ERROR_LABELS = { critical: "Calls failing", warning: "Some calls failing" };

/** Format a data rate. */
export const byteRate = (bytes) => `${bytes < 1000 ? `${bytes} B` : size(bytes)}/s`;

/** Return the parts that describe a load. A busy pool of TCP connections makes no new calls, so its rate says nothing. */
export function loadParts({ calls, connections, bytes }) {
  return [connections > calls ? plural(connections, "conn") : `${rate(calls)}/s`, bytes > 0 && byteRate(bytes)].filter(Boolean);
}

export const formatLoad = (figures) => loadParts(figures).join(", ");

/** Return a load as a figure. */
export const loadFigure = (gap, figures) => figure(gap, figures.calls + figures.connections, () => formatLoad(figures));

/** Return a cell of a "Calls/s" column. */
export const rateCell = (gap, figures) => (figures.connections > figures.calls ? loadFigure(gap, figures) : figure(gap, figures.calls, rate));

/** Format a latency with at most two significant digits below 100 ms. */
export const shortMs = (value) => ms(value >= 10 ? Math.round(value) : value);

/** Whether a pair's calls are rejected because they reach no instance, rather than by policy. */
const isUndelivered = (pair) => pair.RefusalsPerSecond > 0 && pair.RefusedBy.Reason === "unavailable";

/** Whether the error rate is known. For TCP, the only visible errors are connections that no app accepts. */
const isMeasured = (pair) => pair.Protocol !== "tcp" || pair.ErrorsPerSecond > 0 || isUndelivered(pair);

/** Format the error rate, including the calls that reach no instance. */
export const formatErrorRate = (figures) => (figures.measured ? share(figures.failureShare) : "not measured");

/** Return the error rate as a figure. */
export const errorFigure = (gap, figures) => figure(gap, figures.failureShare, () => formatErrorRate(figures));

/** Return the services that have a sidecar which does not report the calls that it allows. */
export const unreportedServices = (traffic) => new Set(traffic?.UnreportedServices);

export const NOT_REPORTED = "Not reported: Envoy does not report the calls that it allows.";
export const COUNTED_BY_CALLERS = "Envoy does not report the calls that it allows, so only HTTP requests from Lictor's own sidecars and gateways are shown.";

const pairsWith = (troubles, cause) =>
  new Set(troubles.filter(({ Cause }) => Cause === cause).flatMap((one) => [one.Source, ...one.Callers].map((caller) => `${caller}\n${one.Service}`)));
let deniedPairs = new Set();
let auditedPairs = new Set();

// A rate falls to zero between rare calls, while the servers keep reporting the denial. This listener precedes those of the views.
onStatus(({ Troubles }) => {
  deniedPairs = pairsWith(Troubles, "denied");
  auditedPairs = pairsWith(Troubles, "audited");
});

/** Whether a problem says something about the health of its service. A denial is a matter of one pair. */
export const affectsHealth = (problem) => problem.Cause !== "denied";

/** Whether a problem makes its service critical. */
export const isOutage = (problem) => problem.Level === 0 && affectsHealth(problem);

/** Whether a pair's calls are being rejected, or would be if retried. */
export const isRejected = (pair) => pair.RefusalsPerSecond > 0 || deniedPairs.has(`${pair.Source}\n${pair.Destination}`);

/** Whether all of a pair's calls are rejected. A rate limit, or an intention with permissions, lets some through. */
export const isBlocked = (pair) => isRejected(pair) && !(pair.RefusalsPerSecond > 0 && pair.CallsPerSecond > 0);

/** Whether a pair's calls pass only because of audit mode. */
export const isAudited = (pair) => auditedPairs.has(`${pair.Source}\n${pair.Destination}`);

/** Return the tone: bad if all calls are rejected or many fail, warn for some rejections, errors and audited calls, otherwise live, or still if idle. */
export function tone({ blocked, refused, audited, failureShare, calls, active }) {
  if (blocked || failureShare >= ERRORS_FAIL) return "bad";
  if (refused || audited || failureShare >= ERRORS_WARN) return "warn";
  return calls || active ? "live" : "still";
}

/** Describe statistics for screen readers. */
export function describeFigures(figures) {
  const phrases = [`${rate(figures.calls)} calls per second`];
  if (figures.connections) phrases.push(plural(figures.connections, "open connection"));
  if (figures.bytes) phrases.push(`${size(figures.bytes)} per second`);
  if (figures.errorShare) phrases.push(`${share(figures.errorShare)} errors`);
  if (figures.refusals) phrases.push(`${rate(figures.refusals)} rejected attempts per second`);
  else if (figures.refused) phrases.push("rejected");
  if (figures.audited) phrases.push("allowed by audit mode");
  if (figures.p99) phrases.push(`p99 latency ${ms(figures.p99)}`);
  return phrases.join(", ");
}
