// The connections with which apps in transparent mode leave the mesh, by service and destination.
import { path } from "../api.js";
import { h } from "../dom.js";
import { figure } from "../parts/figure.js";
import { ago, count } from "../parts/format.js";
import { table } from "../parts/table.js";

const destination = ({ Host, Port }) => (!Host ? "Other destinations" : !Port ? Host : Host.includes(":") ? `[${Host}]:${Port}` : `${Host}:${Port}`);
const isBlocked = (row) => row.LastBlocked > row.LastConnection;
const last = (row) => (isBlocked(row) ? row.LastBlocked : row.LastConnection);

/** Return `{ element, update }`. `update` takes the mesh's traffic and its gap. The element is hidden while there are no rows. */
export function egressTable(service = "") {
  const shown = table({
    label: "Connections leaving the mesh",
    search: false,
    columns: [
      { title: "Destination", cell: (row) => h("code", {}, destination(row)), sort: destination },
      !service && { title: "From", cell: (row) => h("a", { href: path`/ui/services/${row.Source}` }, row.Source), sort: (row) => row.Source },
      { title: "Passed through", cell: (row, gap) => figure(gap, row.Connections), sort: (row) => -row.Connections, end: true },
      { title: "Open", cell: (row, gap) => figure(gap, row.Active), sort: (row) => -row.Active, end: true, wide: true },
      { title: "Blocked", cell: (row, gap) => figure(gap, row.Blocked, (number) => h("span", { class: isBlocked(row) ? "bad-text" : null, title: row.BlockedText }, count(number))), sort: (row) => -row.Blocked, end: true },
      { title: "Last", cell: (row) => ago(last(row)), sort: last, wide: true, short: true },
    ].filter(Boolean),
    key: (row) => `${row.Source}\n${destination(row)}`,
    text: (row) => `${row.Source} ${destination(row)}`,
  });
  const element = h("section", { class: "leaving", hidden: true });
  return {
    element,
    update(traffic, gap) {
      const rows = (traffic?.Egress ?? []).filter((row) => !service || row.Source === service);
      element.hidden = !rows.length;
      if (rows.length && !element.firstChild) element.append(h("h2", {}, "Connections leaving the mesh"), shown.element);
      shown.update(rows, gap);
    },
  };
}
