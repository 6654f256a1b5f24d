// Calls as their callers count them: by subset, route and instance for one service, and by Kubernetes Service.
import { path } from "../api.js";
import { h, patch } from "../dom.js";
import { gapOfRow, worstGap } from "../gaps.js";
import { ERROR_CLASSES, errorStatus, shortMs } from "../mesh/figures.js";
import { shownName } from "../parts/accounts.js";
import { figure } from "../parts/figure.js";
import { rate, share } from "../parts/format.js";
import { table } from "../parts/table.js";

const TITLES = { Subsets: "Subset", Routes: "Route", Instances: "Instance" };

const errorShare = (row) => row.ErrorsPerSecond / row.CallsPerSecond || 0;
const colouredShare = (failureShare) => h("span", { class: ERROR_CLASSES[errorStatus({ failureShare })] }, share(failureShare));
const latencyColumn = (title, field) => ({ title, cell: (row, gap) => figure(gap, row[field] || undefined, shortMs), sort: (row) => -row[field], end: true, short: true });

/** Return `{ element, update(rows, gap) }`. The table is in the page only while it has rows. */
export function figuresTable(title, open) {
  const shown = table({
    label: `Calls by ${title}`,
    search: false,
    columns: [
      { title, cell: (row) => h("bdi", {}, row.Name || "(none)"), sort: (row) => row.Name },
      { title: "Calls/s", cell: (row, gap) => figure(gap, row.CallsPerSecond, rate), sort: (row) => -row.CallsPerSecond, end: true, short: true },
      { title: "Errors", cell: (row, gap) => figure(gap, errorShare(row), colouredShare), sort: (row) => -errorShare(row), end: true, short: true },
      { title: "4xx", cell: (row, gap) => figure(gap, (row.P99Ms && !row.TCPOnly) || row.ClientErrorsPerSecond ? row.ClientErrorsPerSecond / row.CallsPerSecond : undefined, share), end: true, wide: true, short: true },
      { ...latencyColumn("p50", "P50Ms"), wide: true },
      latencyColumn("p99", "P99Ms"),
    ],
    key: (row) => row.Name,
    text: (row) => row.Name,
    open,
  });
  const element = h("div", { class: "breakdown", hidden: true });
  function update(rows, gap) {
    element.hidden = !rows.length;
    if (rows.length && !element.firstChild) element.append(shown.element);
    shown.update(rows, gap);
  }
  return { element, update };
}

/** Return `{ element, follow }`. The element is hidden while there is nothing to show. */
export function serviceBreakdown(page, service) {
  const tables = Object.entries(TITLES).map(([field, title]) => ({ field, ...figuresTable(title) }));
  const gaps = h("ul", { class: "warn-text" });
  const scope = h("p", { class: "faint" }, "The last ten seconds as callers and gateways see them, including retries.");
  const element = h("section", { class: "view", "aria-label": "Breakdown", hidden: true }, h("h2", {}, "Breakdown"), scope, gaps, tables.map((one) => one.element));

  function update(breakdown, gap) {
    element.hidden = !breakdown; // a datacenter may deny the token; the page works without it
    if (!breakdown) return;
    const { Subsets, Uncounted, Silent } = breakdown;
    const lines = Uncounted.map((one) => `Not counted: ${shownName(one.Service)}, because ${one.Text}.`);
    if (Silent.length) lines.push(`No report from the agents of ${Silent.join(", ")}.`);
    const rowsGap = worstGap(gapOfRow(gap), Silent.length ? { text: lines.at(-1) } : null);
    for (const one of tables) {
      const rows = breakdown[one.field];
      one.update(one.field === "Instances" || rows.some((row) => row.Name) ? rows : [], rowsGap);
    }
    if (gap) lines.push(gap.text);
    patch(gaps, lines.map((line) => h("li", {}, line)));
    gaps.hidden = !lines.length;
    element.hidden = !Subsets.length && !Uncounted.length;
  }

  return { element, follow: () => page.follow(path`/v1/mesh/breakdown/${service}`, update, { block: false, optional: true }) };
}
