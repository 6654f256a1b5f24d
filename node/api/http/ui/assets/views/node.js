// One node: its own checks, and the instances on it.
import { path } from "../api.js";
import { NOT_ALIVE, followLiveness, livenessBadge } from "../cluster/liveness.js";
import { fill, h, patch } from "../dom.js";
import { NOT_LOADED, gapOfRow } from "../gaps.js";
import { badge, health, tag, worst } from "../parts/badge.js";
import { auditButton } from "../history/audit.js";
import { checkList, metadata, sidecarBadge, sidecarOf } from "../parts/checks.js";
import { kindLabel, serviceLink } from "../parts/kinds.js";
import { empty, none } from "../parts/states.js";
import { table } from "../parts/table.js";
import { followTraffic } from "../traffic/live.js";

export async function show(page) {
  const { node } = page.params;
  let checks = null;
  let services = null;
  let traffic = null;
  const gaps = { services: null, checks: null, traffic: NOT_LOADED };
  let stateInOutage = "";
  const overview = h("section", { class: "card" });
  const externalChecks = h("section", { class: "card", hidden: true });
  const list = table({
    label: "Instances",
    columns: [
      { title: "Instance", cell: (row) => [row.ID, kindLabel(row.Kind)], sort: (row) => row.ID },
      { title: "Service", cell: (row) => row.Service, sort: (row) => row.Service, wide: true },
      { title: "Health", cell: (row) => (NOT_ALIVE[stateInOutage] ? livenessBadge("unknown") : health(row.gap, row.status)), sort: (row) => row.status },
      { title: "Port", cell: (row) => row.Ports?.map((one) => `${one.Name} ${one.Port}`).join(", ") ?? (row.Port || "–"), sort: (row) => row.Port, wide: true },
      { title: "Sidecar", cell: (row) => sidecarBadge(row.sidecar), sort: (row) => row.sidecar?.Ready ?? "" },
      { title: "Tags", cell: (row) => (row.Tags ?? []).map(tag), wide: true },
    ],
    key: (row) => row.ID,
    text: (row) => [row.ID, row.Service, ...(row.Tags ?? [])].join(" "),
    open: (row) => serviceLink(row.Service, row.Kind),
    filters: [["Not healthy", (row) => row.status !== "passing"]],
    empty: (gap) => empty(gap, "Nothing runs here", "No service is registered on this node."),
  });
  page.title(node, auditButton(() => `node/${node}`));

  function draw() {
    if (!checks || !services) return;
    if (!services.Node && gaps.services) return fill(page.root, empty(gaps.services));
    if (!services.Node) throw Object.assign(new Error(`No node is named ${node}.`), { status: 404 });
    if (!overview.isConnected) fill(page.root, overview, list.element, externalChecks);
    const nodeChecks = checks.filter((check) => !check.ServiceID && !(stateInOutage && check.CheckID === "serfHealth"));
    const { Address, Meta, ID } = services.Node;
    patch(
      overview,
      h("div", { class: "cards" }, [
        h("dl", { class: "terms" }, h("dt", {}, "Address"), h("dd", {}, h("code", {}, Address)), ID && [h("dt", {}, "ID"), h("dd", {}, h("code", {}, ID))], metadata(Meta)),
        stateInOutage && h("p", {}, livenessBadge(stateInOutage) ?? health(null, "passing", "Alive")),
        nodeChecks.length ? checkList(nodeChecks, gapOfRow(gaps.checks)) : !stateInOutage && none(gaps.checks, "This node has no node-level checks."),
      ]),
    );
    const proxyOf = (id) => services.Services.find((one) => one.Proxy?.DestinationServiceID === id);
    list.update(
      services.Services.filter((row) => row.Kind !== "connect-proxy").map((row) => ({
        ...row,
        status: worst([...nodeChecks, ...checks.filter((check) => check.ServiceID === row.ID || proxyOf(row.ID)?.ID === check.ServiceID)]),
        gap: gapOfRow(gaps.checks),
        sidecar: sidecarOf(traffic, gaps.traffic, { node, id: row.ID, checks: nodeChecks }),
      })),
      gaps.services,
      gaps.checks,
    );
  }

  await Promise.all([
    followLiveness(page, ({ Nodes, Outage }) => {
      const state = (Outage && Nodes.find((one) => one.Node === node)?.State) || "";
      if (state === stateInOutage) return;
      stateInOutage = state;
      draw();
    }),
    page.follow(path`/v1/catalog/node-services/${node}`, (data, gap) => {
      gaps.services = gap;
      services = data ?? {};
      draw();
    }),
    page.follow(path`/v1/health/node/${node}`, (data, gap) => {
      gaps.checks = gap;
      checks = data;
      draw();
    }),
    followTraffic(page, (data, gap) => {
      gaps.traffic = gap;
      traffic = data;
      draw();
    }),
    page.follow("/v1/mesh/external", (nodes, gap) => showCheckers(externalChecks, nodes?.find((one) => one.Node === node), gapOfRow(gap)), { block: false, everyS: 10, optional: true }),
  ]);
}

/** Show which agents check an external node. `found` is its row in `/v1/mesh/external`. */
function showCheckers(element, found, gap) {
  element.hidden = !found?.Checks.length;
  const row = (check) =>
    h(
      "li", {},
      h("span", {}, check.Status ? health(gap, check.Status) : badge("No result yet", "note"), " ", h("bdi", {}, check.Name || check.CheckID)),
      check.CheckedBy ? h("a", { href: path`/ui/nodes/${check.CheckedBy}`, dir: "auto" }, check.CheckedBy) : badge("No agent", "warn"),
      check.Why && h("p", { class: "why" }, check.Why),
    );
  patch(element, h("h2", {}, "External health checks"), h("ul", { class: "sides" }, (found?.Checks ?? []).map(row)));
}
