// The kinds of configuration entries: each one's purpose, template and common fields.
import { plural } from "../parts/format.js";

const response = await fetch("/ui/assets/configuration/kinds.json");
if (!response.ok) throw new Error(`Cannot load the configuration entry kinds: status ${response.status}`);

/** By name; see `EditorHelp` in raftstate/entries/kinds/definition.py. */
export const KINDS = await response.json();

/** A short summary of an entry, by kind. */
const SUMMARIES = {
  "service-defaults": (row) => [row.Protocol, row.MaxInboundConnections && `${plural(row.MaxInboundConnections, "connection")} at most`],
  "service-splitter": (row) => [(row.Splits ?? []).map((one) => `${one.Weight} % ${one.ServiceSubset || one.Service || row.Name}`).join(", ")],
  "service-resolver": (row) => [row.Redirect && `redirects to ${row.Redirect.Service || row.Name}`, row.Subsets && `subsets ${Object.keys(row.Subsets).join(", ")}`, row.Failover && "failover", row.LoadBalancer?.Policy],
  "proxy-defaults": (row) => [row.Config?.protocol],
  "acme-certificate": (row) => [...row.Hosts, row.Status?.Conditions[0].Message],
};

/** For other kinds, the summary counts the items in each list, such as "2 routes". */
const counted = (row) => Object.entries(row).filter(([, value]) => Array.isArray(value)).map(([name, items]) => plural(items.length, name.toLowerCase().replace(/s$/, "")));

export const summary = (row) => (SUMMARIES[row.Kind] ?? counted)(row).filter(Boolean).join(", ");

const LISTENERS_STOP = "The listeners that use it can no longer serve its hostnames.";
const PORTS_CLOSE = "The gateway closes all its ports, so its clients can no longer connect.";
/** What the deletion of an entry ends, by kind. */
const ENDS = {
  "service-router": "Its routes end, and all requests go to the service itself.",
  "service-splitter": "The split ends, and all calls go to the service's default subset.",
  "service-resolver": "Its subsets, redirect and failover end, and calls go to all healthy instances of the service.",
  "service-defaults": "Its protocol, limits, audit mode and other settings end. Those of proxy-defaults apply instead, and without a protocol there, calls are plain TCP.",
  "proxy-defaults": "Its protocol, audit mode and other settings end for every service that does not set its own.",
  "service-intentions": "All intentions with this service as their destination will be deleted.",
  "api-gateway": PORTS_CLOSE,
  "ingress-gateway": PORTS_CLOSE,
  "http-route": "The gateways no longer forward the requests that only this route matches.",
  "tcp-route": "The gateways no longer forward connections to its service.",
  "inline-certificate": LISTENERS_STOP,
  "file-system-certificate": LISTENERS_STOP,
  "acme-certificate": `${LISTENERS_STOP} It is no longer renewed.`,
  "terminating-gateway": "The gateway no longer forwards calls to its external services.",
  "jwt-provider": "Its tokens are no longer accepted, so requests that require one are denied.",
  mesh: "Its mesh-wide settings end, including any restriction of the calls that leave the mesh.",
  "exported-services": "Peers can no longer discover or call the services that it exports.",
  "request-limits": "Its rate limits end, so all requests pass.",
  "request-tests": "Its faults and mirrors end.",
};

export const deletionEffect = (kind) => ENDS[kind] ?? "Everything that it configures ends.";

/** Whether datacenters with the same primary share the entries of a kind. */
export const isGlobalKind = (kind) => KINDS[kind]?.isGlobal ?? true;

export const entryLink = (kind, name) => `/ui/configuration?${new URLSearchParams({ kind, name })}`;

/** Return an entry for editing, without what the API adds: its indexes, its status, and some empty objects. */
export function editable({ CreateIndex, ModifyIndex, Status, ...entry }) {
  const isAdded = ([key, value]) => KINDS[entry.Kind]?.alwaysIncluded.includes(key) && !Object.keys(value ?? {}).length;
  return Object.fromEntries(Object.entries(entry).filter((pair) => !isAdded(pair)));
}

/** Return the fields of a new entry. */
export const template = (kind, name) => JSON.parse(JSON.stringify(KINDS[kind].template).replaceAll("$NAME", () => JSON.stringify(name).slice(1, -1)));
