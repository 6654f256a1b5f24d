// The gateway list, with each gateway's listeners, routes and traffic.
import { path } from "../api.js";
import { h } from "../dom.js";
import { NOT_LOADED, gapOfRow, worstGap } from "../gaps.js";
import { egressBranches, listenerAddress } from "../gateways/branches.js";
import { needsAttention } from "../gateways/certificates.js";
import { linkedClusters } from "../gateways/mesh.js";
import { asCurrent, errorFigure, errorShare, hasErrors, isFailing, partBadge, warningBadge } from "../gateways/state.js";
import { tag } from "../parts/badge.js";
import { figure } from "../parts/figure.js";
import { perSecond, plural } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { KIND_NAMES } from "../parts/kinds.js";
import { empty } from "../parts/states.js";
import { table } from "../parts/table.js";
import { followTraffic, silenceOf } from "../traffic/live.js";

const LISTENERS_MAX = 4;

/** Reduce a gateway to what its row shows. */
function summarize({ Kind, Name, Health, Traffic, Listeners, UnattachedRoutes, Certificates, ExternalServices, clusters, ratesGap }, gap) {
  const routes = [...new Map([...Listeners.flatMap((one) => one.Routes), ...UnattachedRoutes].map((route) => [`${route.Kind}/${route.Name}`, route])).values()];
  const problems = [...[...Listeners, ...routes, ...ExternalServices].filter(isFailing), ...Certificates.filter(needsAttention)];
  const visible = gap ? "visible " : "";
  return {
    Kind, Name, Health, Traffic, ratesGap,
    listeners: Listeners.map(listenerAddress),
    serves: clusters ? plural(clusters.length, `${visible}cluster`) : Kind === "terminating-gateway" ? plural(ExternalServices.length, `${visible}external service`) : plural(routes.length, `${visible}route`),
    problems: new Set(problems.map((part) => part.Health.Text)).size,
    hasErrors: [{ Traffic }, ...Listeners.flatMap((one) => [one, ...one.Routes])].some(hasErrors),
    hosts: [...routes.flatMap((route) => route.Hostnames), ...ExternalServices.map((service) => service.Name)].join(" "),
  };
}

export async function show(page) {
  page.title("Gateways", h("a", { class: "button primary", href: "/ui/configuration?new=api-gateway" }, icon("add"), "New gateway"));
  const gateways = table({
    label: "Gateways",
    columns: [
      { title: "Gateway", cell: (row) => row.Name, sort: (row) => row.Name },
      { title: "State", cell: (row) => (row.problems && !isFailing(row) ? warningBadge(plural(row.problems, "problem")) : partBadge(row, row.hasErrors && row.Health.State === "working")), sort: (row) => (isFailing(row) ? -Infinity : -row.problems) },
      { title: "Kind", cell: (row) => KIND_NAMES[row.Kind], sort: (row) => row.Kind, wide: true, short: true },
      { title: "Listeners", cell: (row) => [row.listeners.slice(0, LISTENERS_MAX).map(tag), row.listeners.length > LISTENERS_MAX && "…"], wide: true },
      { title: "Serves", cell: (row) => row.serves, wide: true, short: true },
      { title: "Requests", cell: (row) => figure(row.ratesGap, row.Traffic?.RequestsPerSecond, perSecond), sort: (row) => -(row.Traffic?.RequestsPerSecond ?? 0), end: true },
      { title: "Errors", cell: (row) => errorFigure(row.ratesGap, row.Traffic), sort: (row) => -errorShare(row.Traffic), end: true, wide: true },
    ],
    key: (row) => row.Name,
    text: (row) => [row.Name, row.Kind, ...row.listeners, row.hosts].join(" "),
    open: (row) => path`/ui/gateways/${row.Name}`,
    empty: (gap) => empty(gap, "No gateways yet", "An API gateway routes requests from outside into the mesh. A terminating gateway forwards calls to external services. A mesh gateway relays calls between clusters."),
  });
  page.root.append(gateways.element);
  let rows = null;
  let traffic = null;
  const gaps = { rows: null, traffic: NOT_LOADED };
  function withTraffic(row) {
    const silence = silenceOf(traffic, traffic?.Sidecars.filter((one) => one.Service === row.Name).map((one) => one.Node));
    if (row.Kind !== "terminating-gateway") return { ...row, ratesGap: worstGap(row.Traffic ? gapOfRow(gaps.rows) : gaps.rows, silence) };
    return { ...row, Traffic: egressBranches(row, traffic, gaps.traffic)[0].head.Traffic, ratesGap: worstGap(gaps.rows, gaps.traffic, silence) };
  }
  const withClusters = (row) => (row.Kind === "mesh-gateway" ? { ...row, clusters: linkedClusters(row.Name, traffic) } : row);
  const draw = () => rows && gateways.update(rows.map((row) => asCurrent(row, gaps.rows)).map(withTraffic).map(withClusters).map((row) => summarize(row, row.clusters ? worstGap(gaps.traffic, gaps.rows) : gaps.rows)), gaps.rows);
  await Promise.all([
    page.follow("/v1/mesh/gateways", (...latest) => (([rows, gaps.rows] = latest), draw()), { block: false, everyS: 4 }),
    followTraffic(page, (...latest) => (([traffic, gaps.traffic] = latest), draw()), { block: false, everyS: 4 }),
  ]);
}
