// The mesh's live traffic, as far as the token may see it.
//
// A pair is hidden unless the token may read both services. A service's own history still has all calls to it.
import { path } from "../api.js";
import { selected } from "../datacenters/selected.js";
import { follow } from "../follow.js";
import { total } from "../mesh/figures.js";

const REMOTE_DENIED = { text: "Live traffic of another datacenter requires read access to all services and nodes.", isHidden: true };
/** Each service takes a request of its own. */
const HISTORIES_MAX = 20;
const HISTORY_EVERY_S = 5;

/** Call `onTraffic` with /v1/mesh/traffic and its gap. The traffic is null if it is refused. */
export function followTraffic(page, onTraffic, options) {
  const update = (traffic, gap) => onTraffic(traffic, !traffic && selected && gap.isHidden ? REMOTE_DENIED : gap);
  return page.follow("/v1/mesh/traffic", update, { optional: true, ...options });
}

/** Return the gap that agents without a recent report leave in the calls on these nodes, or null. */
export function silenceOf(traffic, nodes = []) {
  const silent = [...(traffic?.Silent ?? []), ...(traffic?.Late ?? [])].filter((node) => nodes.includes(node));
  return silent.length ? { text: `The traffic on ${silent.join(", ")} is unknown: no report has come from there.` } : null;
}

/** Return the services with a sidecar in audit mode, which allows the calls that intentions deny. */
export const auditedServices = (traffic) => new Set(traffic?.AuditedServices);

/** Return the latest figures in a service's history, as `total` does, with their `pair`; undefined if they may be too low. */
export function latestTotal({ Points, CompleteSince, UnreachableServers }) {
  const point = Points.at(-1);
  if (!point || !CompleteSince || UnreachableServers) return undefined;
  const pair = { ...point, Protocol: point.P99Ms ? "http" : "tcp", RefusedBy: {} };
  return { ...total([pair]), pair };
}

/**
 * Return `{ totals, watch, sum }`. `watch(names)` keeps `totals`, a Map, filled with the `latestTotal` of the first few of
 * these services. `sum(names)` adds them up, and is undefined unless all are known.
 */
export function incomingTotals(page, onChange) {
  const totals = new Map();
  const watched = new Map();

  function start(name) {
    const own = new AbortController();
    function update(history, gap) {
      const figures = !gap && latestTotal(history);
      if (figures) totals.set(name, figures);
      else totals.delete(name);
      onChange();
    }
    const options = { block: false, everyS: HISTORY_EVERY_S, quiet: true };
    follow(path`/v1/mesh/history/${name}`, update, AbortSignal.any([page.signal, own.signal]), options).catch((error) => update(null, error));
    return own;
  }

  function watch(names) {
    const wanted = names.slice(0, HISTORIES_MAX);
    for (const name of wanted) if (!watched.has(name)) watched.set(name, start(name));
    for (const [name, own] of watched) {
      if (wanted.includes(name)) continue;
      own.abort();
      watched.delete(name);
      totals.delete(name);
    }
  }

  const sum = (names) => (names.every((name) => totals.has(name)) ? total(names.map((name) => totals.get(name).pair)) : undefined);

  return { totals, watch, sum };
}
