// The kinds of configuration entries: each one's purpose, template and common fields.
import { plural } from "../parts/format.js";

const asked = await fetch("/ui/assets/configuration/kinds.json");
if (!asked.ok) throw new Error(`Cannot load the configuration entry kinds: status ${asked.status}`);

/** By name; see `Page` in raftstate/chain/kinds/record.py. */
export const KINDS = await asked.json();

/** A short summary of an entry, by kind. */
const SAID = {
  "service-defaults": (row) => [row.Protocol, row.MaxInboundConnections && `${plural(row.MaxInboundConnections, "connection")} at most`],
  "service-splitter": (row) => [(row.Splits ?? []).map((one) => `${one.Weight} % ${one.ServiceSubset || one.Service || row.Name}`).join(", ")],
  "service-resolver": (row) => [row.Redirect && `redirects to ${row.Redirect.Service || row.Name}`, row.Subsets && `subsets ${Object.keys(row.Subsets).join(", ")}`, row.Failover && "failover", row.LoadBalancer?.Policy],
  "proxy-defaults": (row) => [row.Config?.protocol],
  "acme-certificate": (row) => [...row.Hosts, row.Status?.Conditions[0].Message],
};

/** For other kinds, the summary counts the items in each list, such as "2 routes". */
const counted = (row) => Object.entries(row).filter(([, value]) => Array.isArray(value)).map(([name, items]) => plural(items.length, name.toLowerCase().replace(/s$/, "")));

export const said = (row) => (SAID[row.Kind] ?? counted)(row).filter(Boolean).join(", ");

export const entryLink = (kind, name) => `/ui/configuration?${new URLSearchParams({ kind, name })}`;

/** Return an entry for editing, without its indexes and the empty objects that the API adds. */
export function shown({ CreateIndex, ModifyIndex, ...entry }) {
  return Object.fromEntries(Object.entries(entry).filter(([, value]) => !(value && typeof value === "object" && !Object.keys(value).length)));
}

/** The text of a new entry. */
export function template(kind, name) {
  const fresh = JSON.stringify(KINDS[kind].fresh).replaceAll("$NAME", () => JSON.stringify(name).slice(1, -1));
  return JSON.stringify({ Kind: kind, Name: name, ...JSON.parse(fresh) }, null, 2);
}
