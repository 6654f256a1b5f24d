// Statistics for one or more pairs of services, and the colour that represents them.
import { ms, rate, share } from "../parts/format.js";

const ERRORS_WARN = 0.01;
const RECENT_MS = 15 * 60 * 1000;
const REPORTED_MS = 15000;

/** Sum the statistics of pairs. Latencies take the maximum. */
export function total(pairs) {
  const sum = (name) => pairs.reduce((found, pair) => found + pair[name], 0);
  const most = (name) => Math.max(0, ...pairs.map((pair) => pair[name]));
  const [calls, errors, refusals] = ["CallsPerSecond", "ErrorsPerSecond", "RefusalsPerSecond"].map(sum);
  const seen = pairs.filter(isMeasured).reduce((found, pair) => found + pair.CallsPerSecond, 0);
  return {
    calls,
    refusals,
    errorShare: seen ? errors / seen : 0,
    measured: seen > 0 || !calls,
    active: sum("Active"),
    made: sum("Calls"),
    p50: most("P50Ms"),
    p99: most("P99Ms"),
    refused: pairs.some(isRefused),
    audited: pairs.some(isAudited),
  };
}

/** Whether the error rate is known. For TCP, the only visible errors are connections that the app does not accept. */
const isMeasured = (pair) => pair.Protocol !== "tcp" || pair.ErrorsPerSecond > 0;

/** Format the error rate. */
export const errorsOf = (figures) => (figures.measured ? share(figures.errorShare) : "not measured");

const refusedPairs = new Set();

/** Record which pairs are denied, according to the problems that the servers report. */
export function noteRefused(problems) {
  refusedPairs.clear();
  for (const one of problems.filter(({ Cause }) => Cause === "denied")) {
    for (const caller of one.Callers) refusedPairs.add(`${caller}\n${one.Service}`);
  }
}

/** Whether a pair's calls are being rejected, or would be if retried. */
export const isRefused = (pair) => pair.RefusalsPerSecond > 0 || refusedPairs.has(`${pair.Source}\n${pair.Destination}`);

/** Whether a pair's latest calls passed only because of audit mode. Calls are counted a few seconds late. */
export const isAudited = (pair) =>
  Date.now() - new Date(pair.LastAudited || 0) < RECENT_MS && new Date(pair.LastCall) - new Date(pair.LastAudited) < REPORTED_MS;

/** Return the tone: bad for rejected calls, warn for errors and audited calls, otherwise live, or still if idle. */
export function tone({ refused, audited, errorShare, calls, active }) {
  if (refused) return "bad";
  if (audited || errorShare >= ERRORS_WARN) return "warn";
  return calls || active ? "live" : "still";
}

/** Describe statistics for screen readers. */
export function spoken(figures) {
  const words = [`${rate(figures.calls)} calls per second`];
  if (figures.errorShare) words.push(`${share(figures.errorShare)} errors`);
  if (figures.refusals) words.push(`${rate(figures.refusals)} rejected per second`);
  else if (figures.refused) words.push("rejected");
  if (figures.audited) words.push("allowed by audit mode");
  if (figures.p99) words.push(`p99 latency ${ms(figures.p99)}`);
  return words.join(", ");
}
