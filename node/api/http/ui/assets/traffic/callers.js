// The cluster view's list of the callers that cost the servers the most.
import { fill, h } from "../dom.js";
import { badge } from "../parts/badge.js";
import { figure } from "../parts/figure.js";
import { count, ms, size } from "../parts/format.js";
import { table } from "../parts/table.js";

/** Return `{ element, update(load, gap) }`. The element is hidden while there are no callers. */
export function costliestCallers() {
  const identity = (row) => [row.Node, row.AccessorID, row.Query, row.ServedBy].join(" ");
  const list = table({
    label: "Costliest callers",
    columns: [
      { title: "Node and token", cell: (row) => [row.Node, row.AccessorID && h("code", { class: "under-name" }, row.AccessorID)] },
      { title: "Query", cell: (row) => row.Query },
      { title: "Served by", cell: (row) => row.ServedBy, wide: true },
      { title: "Requests", cell: (row, gap) => figure(gap, row.Requests), end: true, wide: true },
      { title: "CPU", cell: (row, gap) => figure(gap, row.CPUSeconds * 1000 || undefined, ms), end: true, short: true },
      { title: "Sent", cell: (row, gap) => figure(gap, row.SentBytes, size), end: true, wide: true, short: true },
      { title: "Rejected", cell: (row, gap) => figure(gap, row.Rejected || undefined, (number) => badge(count(number), "warn")), end: true, wide: true },
    ],
    key: identity,
    text: identity,
    search: false,
  });
  const scope = h("p", { class: "faint" });
  const element = h("section", { class: "view", hidden: true }, h("h2", {}, "Costliest callers"), scope, list.element);
  function update({ Callers, Servers }, gap) {
    const missing = Servers.filter((one) => one.Error).map((one) => one.Node);
    fill(scope, "In the last 5 to 10 minutes.", missing.length > 0 && ` The callers of ${missing.join(", ")} are missing.`);
    element.hidden = !Callers.length;
    list.update(Callers, gap);
  }
  return { element, update };
}
