// The service list, with health, rate, errors and latency.
import { h, patch } from "../dom.js";
import { NOT_LOADED, worstGap } from "../gaps.js";
import { ERROR_CLASSES, ERROR_LABELS, errorStatus, formatErrorRate, isOutage, rateCell, shortMs, totalsByService, unreportedServices } from "../mesh/figures.js";
import { shownName } from "../parts/accounts.js";
import { catalogStatus, failingInstances, health, tags, worstStatus } from "../parts/badge.js";
import { figure } from "../parts/figure.js";
import { count } from "../parts/format.js";
import { EXTERNAL, followKinds, isGateway, kindLabel, serviceLink } from "../parts/kinds.js";
import { empty } from "../parts/states.js";
import { table } from "../parts/table.js";
import { onStatus, statusGap } from "../status.js";
import { figuresTable } from "../traffic/breakdown.js";
import { followTraffic, incomingTotals, silenceOf } from "../traffic/live.js";

const RANK = { critical: 0, warning: 1, maintenance: 2, none: 3, passing: 4 };

/** `row.CallStatus`: critical or warning if calls fail, regardless of the health checks. `row.Missing`: it is used, but not registered. */
const status = (row) => worstStatus([catalogStatus(row), row.CallStatus, row.Missing && "critical"]);

function statusText(row) {
  const ofAll = (number, text) => `${count(number)} of ${count(row.InstanceCount)}${row.CatalogGap?.isHidden ? " visible" : ""} ${text}`;
  if (failingInstances(row)) return ofAll(failingInstances(row), "failing");
  if (row.Missing) return "Not registered";
  if (row.CallStatus) return ERROR_LABELS[row.CallStatus];
  if (row.ChecksWarning) return ofAll(row.ChecksWarning, "with warnings");
  if (row.InMaintenance) return ofAll(row.InMaintenance, "in maintenance");
  if (!row.InstanceCount && row.CatalogGap) return "No visible instances";
  return row.Kind === EXTERNAL && !row.InstanceCount ? "No health checks" : undefined;
}

const hasCalls = ({ Figures }) => Figures?.calls > 0 || Figures?.failureShare > 0;

function callsCell(row) {
  if (hasCalls(row) || row.Figures?.connections) return rateCell(row.CallsGap, row.Figures);
  return row.Unreported ? figure(null, 0, () => h("span", { class: "faint" }, "not reported")) : figure(row.CallsGap, undefined);
}

function errorCell(row) {
  if (!hasCalls(row)) return figure(row.CallsGap, undefined);
  const style = ERROR_CLASSES[errorStatus(row.Figures)];
  const text = row.Figures.measured ? h(style ? "b" : "span", { class: style }, formatErrorRate(row.Figures)) : h("abbr", { class: "faint", title: "Errors are not measured for TCP" }, "TCP");
  return figure(row.CallsGap, row.Figures.failureShare, () => text);
}

export async function show(page) {
  page.title("Services");
  const services = table({
    label: "Services",
    columns: [
      { title: "Service", cell: (row) => [shownName(row.Name), kindLabel(row.Kind)], sort: (row) => row.Name },
      { title: "Health", cell: (row) => health(row.HealthGap, status(row), statusText(row)), sort: (row) => RANK[status(row)] },
      { title: "Calls/s", cell: callsCell, sort: (row) => -(row.Figures?.calls ?? 0), end: true, wide: true, short: true },
      { title: "Errors", cell: errorCell, sort: (row) => -(row.Figures?.failureShare ?? 0), end: true, wide: true, short: true },
      { title: "p99", cell: (row) => figure(row.CallsGap, row.Figures?.p99 || undefined, shortMs), sort: (row) => -(row.Figures?.p99 ?? 0), end: true, wide: true, short: true },
      { title: "Instances", cell: (row) => figure(row.CatalogGap, row.InstanceCount), sort: (row) => row.InstanceCount, end: true, wide: true },
      { title: "Nodes", cell: (row) => figure(row.CatalogGap, row.Nodes.length), sort: (row) => row.Nodes.length, end: true, wide: true },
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
  let traffic = null;
  let trafficGap = NOT_LOADED;
  let kindsGap = NOT_LOADED;
  let healthGap = NOT_LOADED;
  let failing = new Set();
  let missing = new Set();
  let kinds = new Map();
  let figures = new Map();
  let unreported = new Set();
  const incoming = incomingTotals(page, () => draw());
  const figuresOf = (name) => incoming.totals.get(name) ?? figures.get(name);
  const describe = (row) => ({
    ...row,
    Kind: kinds.get(row.Name) || row.Kind,
    Figures: figuresOf(row.Name),
    Unreported: unreported.has(row.Name),
    CallStatus: failing.has(row.Name) && catalogStatus(row) !== "maintenance" ? "critical" : errorStatus(figuresOf(row.Name)),
    Missing: missing.has(row.Name),
    CatalogGap: catalogGap,
    CallsGap: worstGap(incoming.totals.has(row.Name) ? null : trafficGap, silenceOf(traffic, row.Nodes)),
    HealthGap: healthGap,
  });
  const draw = () => {
    if (!catalogRows) return;
    // Gateways that are not running, and external services that are only a destination, are not in the catalog. Nor are the services on hidden nodes.
    const registered = new Set(catalogRows.map((row) => row.Name));
    const declared = [...kinds.keys()].filter((name) => !registered.has(name)).map((Name) => ({ Name, InstanceCount: 0, Nodes: [], Tags: [] }));
    const rows = [...catalogRows, ...declared];
    healthGap = worstGap(catalogGap, trafficGap, statusGap());
    incoming.watch(trafficGap?.isHidden ? rows.map((row) => row.Name) : []);
    services.update(rows.map(describe), worstGap(catalogGap, kindsGap), healthGap);
  };
  followKinds(page, (...latest) => (([kinds, kindsGap] = latest), draw()));
  onStatus(({ Troubles }) => {
    failing = new Set(Troubles.filter(isOutage).map(({ Service }) => Service));
    missing = new Set(Troubles.filter(({ Cause }) => Cause === "not-registered").map(({ Service }) => Service));
    draw();
  }, page.signal);
  const onTraffic = (latest, gap) => {
    traffic = latest;
    trafficGap = gap;
    patch(trafficNote, gap?.text).hidden = Boolean(traffic);
    [figures, unreported] = [totalsByService(traffic), unreportedServices(traffic)];
    kubernetes.update(traffic?.KubernetesServices ?? [], gap);
    draw();
  };
  followTraffic(page, onTraffic, { block: false, everyS: 4 });
  await page.follow("/v1/internal/ui/services", (rows, gap) => {
    catalogGap = gap;
    catalogRows = rows.filter((row) => row.Kind !== "connect-proxy");
    draw();
  });
}
