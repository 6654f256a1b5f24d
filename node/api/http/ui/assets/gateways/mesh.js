// The page of a mesh gateway: the clusters that it relays to, and its instances.
import { fill, h } from "../dom.js";
import { worstGap } from "../gaps.js";
import { health } from "../parts/badge.js";
import { figure } from "../parts/figure.js";
import { instanceTable } from "../parts/instances.js";
import { renderIfChanged } from "../parts/keyed.js";
import { kindLabel } from "../parts/kinds.js";
import { none } from "../parts/states.js";
import { table } from "../parts/table.js";
import { explanation, stateBadge } from "./state.js";

/** Return the linked clusters that the instances of a mesh gateway report, with their connections summed. */
export function linkedClusters(name, traffic) {
  const clusters = new Map();
  for (const proxy of traffic?.Sidecars ?? []) {
    for (const one of (proxy.Service === name && proxy.Observations?.Relay?.Clusters) || []) {
      const before = clusters.get(one.Cluster);
      clusters.set(one.Cluster, { ...one, Connections: one.Connections + (before?.Connections ?? 0), Problem: before?.Problem || one.Problem });
    }
  }
  return [...clusters.values()];
}

const clusterName = ({ Cluster }) => (Cluster.startsWith("peer:") ? `Peer ${Cluster.slice("peer:".length)}` : `Datacenter ${Cluster}`);

/** Build the page, and return the function that updates it. */
export function meshGatewayPage(page, { Name: name, Kind: kind }) {
  const summary = h("div", {});
  const clusters = table({
    label: "Clusters",
    columns: [
      { title: "Cluster", cell: clusterName, sort: (row) => row.Cluster },
      { title: "State", cell: (row, gap) => (row.Problem ? [health(gap, "critical", "Cut off"), ` ${row.Problem}`] : row.Gateways ? health(gap, "passing", "Working") : "No gateways") },
      { title: "Healthy gateways", cell: (row, gap) => [figure(gap, row.HealthyGateways), ` of ${row.Gateways}`, row.BehindNAT && ", behind NAT"], wide: true },
      { title: "Outbound connections", cell: (row) => figure(row.gap, row.Connections), sort: (row) => -row.Connections, end: true },
    ],
    key: (row) => row.Cluster,
    text: clusterName,
    search: false,
    empty: (gap) => none(gap, "No running instance reports a federated datacenter or a peer."),
  });
  const instances = instanceTable(page, name, { gateway: true, empty: (gap) => none(gap, "No instance is visible.") });
  fill(
    page.root,
    summary,
    h("section", { class: "view" }, h("h2", {}, "Clusters"), clusters.element),
    h("section", { class: "view" }, h("h2", {}, "Instances"), instances.element),
  );
  let reported = null;
  let gatewayGap = null; // only a token that sees all of a gateway gets its clusters

  function drawClusters() {
    if (!reported) return;
    const gap = worstGap(reported.trafficGap, gatewayGap);
    clusters.update(linkedClusters(name, reported.traffic).map((row) => ({ ...row, gap })), gap);
  }

  instances.follow((latest) => ((reported = latest), drawClusters()));
  return ({ Health }, gap) => {
    gatewayGap = gap;
    drawClusters();
    renderIfChanged(summary, [Health], () => h("div", { class: "gateway-summary" }, h("p", { class: "standing" }, kindLabel(kind), stateBadge(Health)), explanation(Health)));
  };
}
