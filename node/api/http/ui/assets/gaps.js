// What a response lacks. A view may say "none", "0" or "healthy" only about a response that has no gap.
//
// A gap is `{ text, isHidden, isFailure, isStale }`: a sentence for the user, whether ACLs are the cause, whether the
// request has failed, and whether its data may be old. A complete and current response has the gap null.
// The parts that draw a figure, a badge or a table require a gap, and throw without one.

/** By path: what a response lists, and the permission that each item needs. The first match applies. */
const PERMISSIONS = [
  [/^\/v1\/kv\//, "keys", "key:read"],
  [/^\/v1\/internal\/ui\/locks/, "locks", "key:read"],
  [/^\/v1\/session\//, "sessions", "session:read"],
  [/^\/v1\/(connect\/intentions|mesh\/verdicts|config\/service-intentions)/, "intentions", "intentions:read"],
  [/^\/v1\/config/, "entries", "service:read or mesh:read"],
  [/^\/v1\/canaries/, "rollouts", "service:read"],
  [/^\/v1\/(catalog|mesh)\/nodes/, "nodes", "node:read"],
  [/^\/v1\/health\/service\//, "instances", "node:read"],
  [/^\/v1\/health\//, "health checks", "service:read or node:read"],
  [/^\/v1\/mesh\/gateways/, "routes and states", "service:read, node:read, intentions:read or mesh:read"],
  [/^\/v1\/mesh\/simulate/, "calls", "service:read or intentions:read"],
  [/^\/v1\/mesh\/(traffic|breakdown|history)/, "calls and sidecars", "service:read or node:read"],
  [/^\/v1\/(catalog|internal\/ui)\//, "services and instances", "service:read or node:read"],
  [/^/, "results", "read access"],
];

/** The gap of a response that has not arrived. */
export const NOT_LOADED = { text: "Not loaded yet." };

/** From the worst to the best. `partial`: a source, such as a silent agent, has not contributed. */
const STATES = ["failed", "loading", "filtered", "partial", "stale", "complete"];

/** Return one of the `STATES`. */
export function stateOf(gap) {
  if (gap === null) return "complete";
  if (!gap?.text) throw new TypeError(`Expected the gap of a response, or null if it is complete, but got: ${gap}`);
  if (gap === NOT_LOADED) return "loading";
  if (gap.isHidden) return "filtered";
  if (gap.isFailure) return "failed";
  return gap.isStale ? "stale" : "partial";
}

/** Return the gap of something that is derived from several responses. */
export const worstGap = (...gaps) => gaps.toSorted((a, b) => STATES.indexOf(stateOf(a)) - STATES.indexOf(stateOf(b)))[0];

/** Return the gap of one row of a response. ACLs hide whole rows, so a visible one lacks nothing. */
export const gapOfRow = (gap) => (stateOf(gap) === "filtered" && !gap.isFailure ? null : gap);

/** Return the gap of a successful response. `isLeaderless`: the cluster is known to have no leader. */
export function gapOf(url, { headers }, isLeaderless) {
  // An anonymous request learns only that its rules could hide something.
  if (headers.get("X-Consul-Results-Filtered-By-ACLs") === "true" || headers.has("X-Lictor-Results-Restricted")) {
    const [, items, permission] = PERMISSIONS.find(([pattern]) => pattern.test(url));
    return { text: `Your token does not see the ${items} for which it lacks ${permission}.`, isHidden: true };
  }
  if (isLeaderless || headers.get("X-Consul-KnownLeader") === "false") return { text: "This may be out of date, because there is no leader.", isStale: true };
  return null;
}

/** Return the gap that a failed request leaves. */
export const gapOfError = ({ message, status }) => ({ text: `Not known now: ${message}`, isHidden: status === 403, isFailure: true });
