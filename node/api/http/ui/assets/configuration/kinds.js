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
