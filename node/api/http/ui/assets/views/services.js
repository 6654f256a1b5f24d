// The service list, with health, rate, errors and latency.
import { h } from "../dom.js";
import { TRAFFIC_DENIED } from "../datacenters/selected.js";
import { ERROR_CLASSES, ERROR_LABELS, errorStatus, formatErrorRate, isOutage, rateCell, shortMs, totalsByService, unreportedServices } from "../mesh/figures.js";
import { shownName } from "../parts/accounts.js";
import { health, tag } from "../parts/badge.js";
import { count } from "../parts/format.js";
import { EXTERNAL, followKinds, isGateway, kindLabel, serviceLink } from "../parts/kinds.js";
import { empty } from "../parts/states.js";
import { table } from "../parts/table.js";
import { onStatus } from "../status.js";
import { figuresTable } from "../traffic/breakdown.js";

const RANK = { critical: 0, warning: 1, none: 2, passing: 3 };

/** `row.CallStatus`: critical or warning if calls fail, regardless of the health checks. `row.Missing`: it is used, but not registered. */
function status(row) {
  if (row.ChecksCritical || row.Unreachable || row.CallStatus === "critical" || row.Missing) return "critical";
  if (row.ChecksWarning || row.CallStatus) return "warning";
  return row.InstanceCount ? "passing" : "none";
}

function statusText(row) {
  const failing = row.ChecksCritical + (row.Unreachable ?? 0);
  if (failing) return `${count(failing)} of ${count(row.InstanceCount)} failing`;
  if (row.Missing) return "Not registered";
  if (row.CallStatus) return ERROR_LABELS[row.CallStatus];
  if (row.ChecksWarning) return `${count(row.ChecksWarning)} of ${count(row.InstanceCount)} with warnings`;
  return row.Kind === EXTERNAL && !row.InstanceCount ? "No health checks" : undefined;
}

const faint = (text = "–") => h("span", { class: "faint" }, text);
const hasCalls = ({ Figures }) => Figures?.calls > 0 || Figures?.failureShare > 0;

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
      { title: "Calls/s", cell: (row) => (hasCalls(row) || row.Figures?.connections ? rateCell(row.Figures) : faint(row.Unreported ? "not reported" : "–")), sort: (row) => -(row.Figures?.calls ?? 0), end: true, wide: true, short: true },
      { title: "Errors", cell: errorCell, sort: (row) => -(row.Figures?.failureShare ?? 0), end: true, wide: true, short: true },
      { title: "p99", cell: (row) => (row.Figures?.p99 ? shortMs(row.Figures.p99) : faint()), sort: (row) => -(row.Figures?.p99 ?? 0), end: true, wide: true, short: true },
      { title: "Instances", cell: (row) => count(row.InstanceCount), sort: (row) => row.InstanceCount, end: true, wide: true },
      { title: "Nodes", cell: (row) => count(row.Nodes.length), sort: (row) => row.Nodes.length, end: true, wide: true },
      { title: "Tags", cell: (row) => row.Tags.slice(0, 6).map(tag), wide: true },
    ],
    key: (row) => row.Name,
    text: (row) => [row.Name, shownName(row.Name), row.Kind, ...row.Tags, ...row.Nodes].join(" "),
    open: (row) => serviceLink(row.Name, row.Kind),
    filters: [["Failing", (row) => status(row) === "critical"], ["Warning", (row) => row.ChecksWarning > 0 || row.CallStatus === "warning"], ["Gateways", (row) => isGateway(row.Kind)], ["External", (row) => row.Kind === EXTERNAL]],
    empty: () => empty("No services yet", "Register one: ", h("code", {}, "lictor services register -name web -port 80")),
  });
  services.element.classList.add("services");
  const kubernetes = figuresTable("Kubernetes Service", (row) => serviceLink(row.Name));
  page.root.append(services.element, kubernetes.element);
  let catalogRows = null;
  let failing = new Set();
  let missing = new Set();
  let kinds = new Map();
  let figures = new Map();
  let unreported = new Set();
  const describe = (row) => ({
    ...row,
    Kind: kinds.get(row.Name) ?? row.Kind,
    Figures: figures.get(row.Name),
    Unreported: unreported.has(row.Name),
    CallStatus: failing.has(row.Name) ? "critical" : errorStatus(figures.get(row.Name)),
    Missing: missing.has(row.Name),
  });
  const draw = () => {
    if (!catalogRows) return;
    // Gateways that are not running, and external services that are only a destination, are not in the catalog.
    const registered = new Set(catalogRows.map((row) => row.Name));
    const declared = [...kinds.keys()].filter((name) => !registered.has(name)).map((Name) => ({ Name, InstanceCount: 0, Nodes: [], Tags: [] }));
    services.update([...catalogRows, ...declared].map(describe));
  };
  followKinds(page, (latest) => ((kinds = latest), draw()));
  onStatus(({ Troubles }) => {
    failing = new Set(Troubles.filter(isOutage).map(({ Service }) => Service));
    missing = new Set(Troubles.filter(({ Cause }) => Cause === "not-registered").map(({ Service }) => Service));
    draw();
  }, page.signal);
  const onTraffic = (traffic) => {
    [figures, unreported] = [totalsByService(traffic), unreportedServices(traffic)];
    kubernetes.update(traffic.KubernetesServices ?? []);
    draw();
  };
  page.follow("/v1/mesh/traffic", onTraffic, { block: false, everyS: 4, onRemoteDenied: () => services.element.before(h("p", { class: "faint" }, TRAFFIC_DENIED)) });
  await page.follow("/v1/internal/ui/services", (rows) => {
    catalogRows = rows.filter((row) => row.Kind !== "connect-proxy");
    draw();
  });
}
