// The node list: hosts that run an agent, and external nodes.
import { get, path } from "../api.js";
import { selected as selectedDatacenter } from "../datacenters/selected.js";
import { h } from "../dom.js";
import { badge, health, tag } from "../parts/badge.js";
import { plural } from "../parts/format.js";
import { empty } from "../parts/states.js";
import { table } from "../parts/table.js";

const RANK = { critical: 0, warning: 1, passing: 2 };

export async function show(page) {
  page.title("Nodes");
  let nodes = null;
  let failingChecks = null;
  let servers = new Set();
  const list = table({
    label: "Nodes",
    columns: [
      { title: "Node", cell: (row) => row.Node, sort: (row) => row.Node },
      { title: "Health", cell: (row) => health(row.status, row.statusText), sort: (row) => RANK[row.status] },
      { title: "Address", cell: (row) => h("code", {}, row.Address), sort: (row) => row.Address, wide: true },
      { title: "Role", cell: (row) => (row.server ? badge("Server", "note") : ""), sort: (row) => (row.server ? 0 : 1), wide: true },
      { title: "Metadata", cell: (row) => Object.entries(row.Meta ?? {}).filter(([, value]) => value).slice(0, 5).map(([name, value]) => tag(`${name}: ${value}`)), wide: true },
    ],
    key: (row) => row.Node,
    text: (row) => [row.Node, row.Address, ...Object.entries(row.Meta ?? {}).flat()].join(" "),
    open: (row) => path`/ui/nodes/${row.Node}`,
    filters: [["With failing checks", (row) => row.status === "critical"]],
    empty: () => empty("No node is registered", "Each agent registers its own node."),
  });
  page.root.append(list.element);

  function draw() {
    if (!nodes || !failingChecks) return;
    const checks = Map.groupBy(failingChecks, (check) => check.Node);
    list.update(
      nodes.map((node) => {
        const found = checks.get(node.Node) ?? [];
        const status = ["critical", "warning"].find((one) => found.some((check) => check.Status === one)) ?? "passing";
        const down = found.some((check) => check.CheckID === "serfHealth" && check.Status === "critical");
        const statusText = down ? "Not reachable" : found.length ? `${plural(found.length, "check")} not passing` : undefined;
        return { ...node, status, statusText, server: servers.has(node.Node) };
      }),
    );
  }

  const options = { signal: page.signal, quiet: true };
  const serverNames = selectedDatacenter
    ? get("/v1/catalog/service/consul", options).then((rows) => rows.map((one) => one.Node))
    : get("/v1/agent/members", options).then((members) => members.filter((one) => one.Tags.role === "consul").map((one) => one.Name));
  serverNames
    .then((names) => {
      servers = new Set(names);
      draw();
    })
    .catch(() => {}); // only the server badges depend on this
  await Promise.all([
    page.follow("/v1/catalog/nodes", (rows) => {
      nodes = rows;
      draw();
    }),
    page.follow(`/v1/health/state/any?filter=${encodeURIComponent('Status != "passing"')}`, (rows) => {
      failingChecks = rows;
      draw();
    }),
  ]);
}
