// The instances of a service or gateway, with a details panel for each.
import { path } from "../api.js";
import { h, patch } from "../dom.js";
import { NOT_LOADED, gapOfRow, worstGap } from "../gaps.js";
import { followTraffic, silenceOf } from "../traffic/live.js";
import { health, tag, worst } from "./badge.js";
import { instanceDetails, sidecarBadge, sidecarOf } from "./checks.js";
import { dialog } from "./dialog.js";
import { address, ago } from "./format.js";
import { table } from "./table.js";

const RANK = { critical: 0, warning: 1, maintenance: 2, passing: 3 };

/** A Kubernetes pod is known by its namespace and name. */
const instanceName = ({ ID, Meta }) => (Meta?.["pod-name"] && Meta["k8s-namespace"] ? `pod ${Meta["k8s-namespace"]}/${Meta["pod-name"]}` : ID);

/** A proxy's health check lags behind its disconnection. */
const healthBadge = (row) => (worst(row.Checks) === "passing" && row.sidecar?.Connected === false ? health(row.gap, "warning", "Proxy disconnected") : health(row.gap, worst(row.Checks)));

/** Return an instance's checks, and those of its sidecar that fail for another reason. `lictor health` counts them too. */
function checksOf({ Node, Service, Checks }, proxies) {
  const own = proxies.filter((one) => one.Node.Node === Node.Node && one.Service.Proxy?.DestinationServiceID === Service.ID);
  const failing = own.flatMap((one) => one.Checks).filter((check) => check.ServiceID && check.Status !== "passing");
  return [...Checks, ...failing.filter((check) => check.Type !== "alias" || check.Status !== worst(Checks))];
}

/**
 * Return `{ element, follow }`. `follow(onChange)` keeps the table current, and calls `onChange` with `{ rows, rowsGap,
 * traffic, trafficGap, silence }`: the instances and the mesh traffic, each null until it has loaded, their gaps, and `silenceOf` their nodes.
 * `gateway`: the instances are their own proxies.
 */
export function instanceTable(page, service, { empty, gateway = false }) {
  let rows = null;
  let proxies = [];
  let traffic = null;
  const gaps = { rows: NOT_LOADED, proxies: gateway ? null : NOT_LOADED, traffic: NOT_LOADED };
  let opened = null;
  const key = (row) => `${row.Node.Node} ${row.Service.ID}`;
  const instances = table({
    label: "Instances",
    columns: [
      { title: "Instance", cell: (row) => instanceName(row.Service), sort: (row) => instanceName(row.Service) },
      { title: "Health", cell: (row) => healthBadge(row), sort: (row) => RANK[worst(row.Checks)] },
      { title: "Node", cell: (row) => row.Node.Node, sort: (row) => row.Node.Node, wide: true },
      { title: "Address", cell: (row) => h("code", {}, address(row.Service.Address || row.Node.Address, row.Service.Port)), wide: true },
      { title: gateway ? "Proxy" : "Sidecar", cell: (row) => sidecarBadge(row.sidecar), sort: (row) => row.sidecar?.Ready ?? "" },
      { title: gateway ? "Mesh certificate expires" : "Certificate expires", cell: (row) => (row.sidecar?.CertificateExpires ? ago(row.sidecar.CertificateExpires) : "–"), wide: true },
      !gateway && { title: "Tags", cell: (row) => (row.Service.Tags ?? []).map(tag), wide: true },
    ].filter(Boolean),
    key,
    text: (row) => [row.Service.ID, instanceName(row.Service), row.Node.Node, row.Service.Address, ...(row.Service.Tags ?? [])].join(" "),
    open: (row) => () => openDetails(row),
    filters: gateway ? [] : [["Not healthy", (row) => worst(row.Checks) !== "passing"]],
    search: !gateway,
    empty,
  });

  function openDetails(row) {
    const content = h("div", { class: "view" }, instanceDetails(row, row.sidecar));
    opened = { content, key: key(row) };
    dialog(row.Service.ID, () => content, { side: true }).then(() => (opened = null));
  }

  function describe(row) {
    const sidecar = sidecarOf(traffic, gaps.traffic, { node: row.Node.Node, id: row.Service.ID, checks: row.Checks });
    // A visible instance has all its own checks. Those of its sidecar may be hidden, but it reports its state too.
    const isSidecarKnown = gaps.proxies?.isHidden && (sidecar === undefined || sidecar?.Ready);
    const gap = worstGap(gapOfRow(gaps.rows), isSidecarKnown ? null : gaps.proxies);
    return { ...row, Checks: checksOf(row, proxies), sidecar, gap };
  }

  function draw(onChange) {
    const all = rows && rows.map(describe);
    if (all) instances.update(all, gaps.rows, gaps.proxies);
    const current = opened && all.find((row) => key(row) === opened.key);
    if (opened) patch(opened.content, current ? instanceDetails(current, current.sidecar) : h("p", {}, "This instance is no longer listed."));
    onChange({ rows: all, rowsGap: gaps.rows, traffic, trafficGap: gaps.traffic, silence: silenceOf(traffic, all?.map((row) => row.Node.Node)) });
  }

  return {
    element: instances.element,
    follow: (onChange) =>
      Promise.all([
        page.follow(path`/v1/health/service/${service}`, (...latest) => (([rows, gaps.rows] = latest), draw(onChange))),
        !gateway && page.follow(path`/v1/health/connect/${service}`, (...latest) => (([proxies, gaps.proxies] = latest), draw(onChange))),
        followTraffic(page, (...latest) => (([traffic, gaps.traffic] = latest), draw(onChange))),
      ]),
  };
}
