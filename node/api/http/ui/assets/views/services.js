// The service list, with health, rate, errors and latency.
import { h, patch } from "../dom.js";
import { NOT_LOADED } from "../gaps.js";
import { ERROR_CLASSES, ERROR_LABELS, errorStatus, formatErrorRate, isOutage, rateCell, shortMs, totalsByService, unreportedServices } from "../mesh/figures.js";
import { shownName } from "../parts/accounts.js";
import { asKnown, health, tags } from "../parts/badge.js";
import { count } from "../parts/format.js";
import { EXTERNAL, followKinds, isGateway, kindLabel, serviceLink } from "../parts/kinds.js";
import { empty } from "../parts/states.js";
import { table } from "../parts/table.js";
import { onStatus } from "../status.js";
import { figuresTable } from "../traffic/breakdown.js";
import { followTraffic, incomingTotals } from "../traffic/live.js";

const RANK = { critical: 0, warning: 1, none: 2, unconfirmed: 3, passing: 4 };

/** `row.CallStatus`: critical or warning if calls fail, regardless of the health checks. `row.Missing`: it is used, but not registered. */
function status(row) {
  if (row.ChecksCritical || row.Unreachable || row.CallStatus === "critical" || row.Missing) return "critical";
  if (row.ChecksWarning || row.CallStatus) return "warning";
  return row.InstanceCount ? asKnown("passing", row.CatalogGap ?? row.CallsGap) : "none";
}

function statusText(row) {
  const failing = row.ChecksCritical + (row.Unreachable ?? 0);
  if (failing) return `${count(failing)} of ${count(row.InstanceCount)} failing`;
  if (row.Missing) return "Not registered";
  if (row.CallStatus) return ERROR_LABELS[row.CallStatus];
  if (row.ChecksWarning) return `${count(row.ChecksWarning)} of ${count(row.InstanceCount)} with warnings`;
  if (!row.InstanceCount && row.CatalogGap) return "No visible instances";
  return row.Kind === EXTERNAL && !row.InstanceCount ? "No health checks" : undefined;
}

const faint = (text = "–") => h("span", { class: "faint" }, text);
const hasCalls = ({ Figures }) => Figures?.calls > 0 || Figures?.failureShare > 0;

function withoutCalls({ Unreported, CallsGap, IsTotal }) {
  if (Unreported) return "not reported";
  if (!CallsGap || IsTotal) return "–";
  return CallsGap.isHidden ? "hidden" : "unknown";
}

function errorCell(row) {
  if (!hasCalls(row)) return faint();
  if (!row.Figures.measured) return h("abbr", { class: "faint", title: "Errors are not measured for TCP" }, "TCP");
  const style = ERROR_CLASSES[errorStatus(row.Figures)];
  return h(style ? "b" : "span", { class: style }, formatErrorRate(row.Figures));
}

export async function show(page) {
  page.title("Services");
  const services = table({
    label: "Services",
    columns: [
      { title: "Service", cell: (row) => [shownName(row.Name), kindLabel(row.Kind)], sort: (row) => row.Name },
      { title: "Health", cell: (row) => health(status(row), statusText(row)), sort: (row) => RANK[status(row)] },
      { title: "Calls/s", cell: (row) => (hasCalls(row) || row.Figures?.connections ? rateCell(row.Figures) : faint(withoutCalls(row))), sort: (row) => -(row.Figures?.calls ?? 0), end: true, wide: true, short: true },
      { title: "Errors", cell: errorCell, sort: (row) => -(row.Figures?.failureShare ?? 0), end: true, wide: true, short: true },
      { title: "p99", cell: (row) => (row.Figures?.p99 ? shortMs(row.Figures.p99) : faint()), sort: (row) => -(row.Figures?.p99 ?? 0), end: true, wide: true, short: true },
      { title: "Instances", cell: (row) => (row.InstanceCount || !row.CatalogGap ? count(row.InstanceCount) : faint()), sort: (row) => row.InstanceCount, end: true, wide: true },
      { title: "Nodes", cell: (row) => (row.Nodes.length || !row.CatalogGap ? count(row.Nodes.length) : faint()), sort: (row) => row.Nodes.length, end: true, wide: true },
      { title: "Tags", cell: (row) => tags(row.Tags, 6), wide: true },
    ],
    key: (row) => row.Name,
    text: (row) => [row.Name, shownName(row.Name), row.Kind, ...row.Tags, ...row.Nodes].join(" "),
    open: (row) => serviceLink(row.Name, row.Kind),
    filters: [["Failing", (row) => status(row) === "critical"], ["Warning", (row) => row.ChecksWarning > 0 || row.CallStatus === "warning"], ["Gateways", (row) => isGateway(row.Kind)], ["External", (row) => row.Kind === EXTERNAL]],
    empty: (gap) => empty(gap, "No services yet", "Register one: ", h("code", {}, "lictor services register -name web -port 80")),
  });
  services.element.classList.add("services");
  const kubernetes = figuresTable("Kubernetes Service", (row) => serviceLink(row.Name));
  const trafficNote = h("p", { class: "faint", hidden: true });
  page.root.append(services.element, trafficNote, kubernetes.element);
  let catalogRows = null;
  let catalogGap = null;
  let trafficGap = NOT_LOADED;
  let failing = new Set();
  let missing = new Set();
  let kinds = new Map();
  let figures = new Map();
  let unreported = new Set();
  const incoming = incomingTotals(page, () => draw());
  const figuresOf = (name) => incoming.totals.get(name) ?? figures.get(name);
  const describe = (row) => ({
    ...row,
    Kind: kinds.get(row.Name) ?? row.Kind,
    Figures: figuresOf(row.Name),
    Unreported: unreported.has(row.Name),
    CallStatus: failing.has(row.Name) ? "critical" : errorStatus(figuresOf(row.Name)),
    Missing: missing.has(row.Name),
    CatalogGap: catalogGap,
    CallsGap: trafficGap,
    IsTotal: incoming.totals.has(row.Name),
  });
  const draw = () => {
    if (!catalogRows) return;
    // Gateways that are not running, and external services that are only a destination, are not in the catalog.
    const registered = new Set(catalogRows.map((row) => row.Name));
    const declared = [...kinds.keys()].filter((name) => !registered.has(name)).map((Name) => ({ Name, InstanceCount: 0, Nodes: [], Tags: [] }));
    incoming.watch(trafficGap?.isHidden ? [...registered] : []);
    services.update([...catalogRows, ...declared].map(describe), catalogGap);
  };
  followKinds(page, (latest) => ((kinds = latest), draw()));
  onStatus(({ Troubles }) => {
    failing = new Set(Troubles.filter(isOutage).map(({ Service }) => Service));
    missing = new Set(Troubles.filter(({ Cause }) => Cause === "not-registered").map(({ Service }) => Service));
    draw();
  }, page.signal);
  const onTraffic = (traffic, gap) => {
    trafficGap = gap;
    patch(trafficNote, gap?.text).hidden = Boolean(traffic);
    [figures, unreported] = [totalsByService(traffic), unreportedServices(traffic)];
    kubernetes.update(traffic?.KubernetesServices ?? []);
    draw();
  };
  followTraffic(page, onTraffic, { block: false, everyS: 4 });
  await page.follow("/v1/internal/ui/services", (rows, gap) => {
    catalogGap = gap;
    catalogRows = rows.filter((row) => row.Kind !== "connect-proxy");
    draw();
  });
}
