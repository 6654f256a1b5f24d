// Shows what an intention decides, with every condition that it has.
import { h } from "../dom.js";
import { shownName } from "../parts/accounts.js";
import { badge } from "../parts/badge.js";
import { ANY, onPorts, unenforced, withJwt } from "./rows.js";

/** Return one side of an intention in words. `service` is set if `name` is an instance. */
const nameOf = (name, service) => (name === ANY ? "all services" : service ? `${shownName(service)} (${name})` : shownName(name));

export const sourceName = (row) => `${nameOf(row.SourceName, row.SourceService)}${row.SourcePeer ? ` in peer ${row.SourcePeer}` : ""}`;

/** Return an intention's pair in words: "web → api". */
export const pairOf = (row) => `${sourceName(row)} → ${nameOf(row.DestinationName, row.DestinationService)}`;

/** Return the ports and the JWT to which an intention is limited, in words. */
export const conditionsOf = (row) => onPorts(row) + withJwt(row);

/** Return a badge if audit mode suspends an intention. `audited`: see `auditedServices`. */
export function auditBadge(row, audited) {
  const text = unenforced(row, audited);
  return text && h("span", { title: text }, " ", badge("Not enforced: audit mode", "warn"));
}
