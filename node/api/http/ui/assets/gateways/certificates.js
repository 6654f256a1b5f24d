// The certificates that a gateway serves to its clients, with their expiry and ACME state.
import { entryLink } from "../configuration/kinds.js";
import { h } from "../dom.js";
import { badge, tag } from "../parts/badge.js";
import { ago, count } from "../parts/format.js";
import { table } from "../parts/table.js";
import { explanation, isFailing, note, stateBadge, warningBadge } from "./state.js";

const EXPIRES_SOON_MS = 14 * 24 * 3600 * 1000;
const HOSTS_MAX = 4;
const SOURCES = { "acme-certificate": "ACME", "inline-certificate": "Inline", "file-system-certificate": "File" };
const ORDERS = { Issued: ["Issued", "good"], Pending: ["Pending", "note"], Waiting: ["Waiting", "warn"], OrderFailed: ["Order failed", "bad"] };

/** ACME certificates may be short-lived, so they need attention only if their renewal fails. */
export const needsAttention = (certificate) =>
  isFailing(certificate) || (certificate.ACME ? certificate.ACME === "OrderFailed" : Date.parse(certificate.Expires) - Date.now() < EXPIRES_SOON_MS);

function state(certificate) {
  if (isFailing(certificate) || !needsAttention(certificate)) return stateBadge(certificate.Health);
  return warningBadge(certificate.ACME ? "Not renewed" : "Expires soon");
}

export const certificateTable = () =>
  table({
    label: "Certificates",
    columns: [
      { title: "Certificate", cell: (row) => h("a", { class: "strong", href: entryLink(row.Kind, row.Name) }, row.Name), sort: (row) => `${needsAttention(row) ? 0 : 1} ${row.Name}` },
      { title: "Hosts", cell: (row) => [row.Hosts.slice(0, HOSTS_MAX).map(tag), row.Hosts.length > HOSTS_MAX && `and ${count(row.Hosts.length - HOSTS_MAX)} more`] },
      { title: "Source", cell: (row) => [SOURCES[row.Kind] ?? row.Kind, " ", row.ACME && badge(...(ORDERS[row.ACME] ?? [row.ACME]))], short: true },
      { title: "Expires", cell: (row) => ago(row.Expires, "day"), sort: (row) => row.Expires, short: true },
      { title: "State", cell: (row) => [state(row), explanation(row.Health) ?? ((row.ACME || !row.Expires) && note(row.Health))] },
    ],
    key: (row) => `${row.Kind}/${row.Name}`,
    text: (row) => row.Name,
    search: false,
  });
