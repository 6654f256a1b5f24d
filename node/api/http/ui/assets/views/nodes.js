// The node list: hosts that run an agent, and external nodes.
import { path } from "../api.js";
import { NOT_ALIVE, followLiveness } from "../cluster/liveness.js";
import { h } from "../dom.js";
import { worstGap } from "../gaps.js";
import { badge, health, tags, worst, worstStatus } from "../parts/badge.js";
import { plural } from "../parts/format.js";
import { empty } from "../parts/states.js";
import { table } from "../parts/table.js";

const RANK = { critical: 0, none: 1, warning: 2, maintenance: 3, passing: 4 };

/** Return the status and the label of a node with these checks that are not passing. */
function describeChecks(checks) {
  const statuses = checks.map((check) => worst([check]));
  const failing = statuses.filter((status) => status !== "maintenance").length;
  return [worstStatus([...statuses, "passing"]), failing ? `${plural(failing, "check")} not passing` : undefined];
}

export async function show(page) {
  page.title("Nodes");
  let nodes = null;
  let failingChecks = null;
  let agents = null;
  let withoutAgent = "";
  const gaps = { nodes: null, checks: null, agents: null };
  const list = table({
    label: "Nodes",
    columns: [
      { title: "Node", cell: (row) => [row.Node, row.leader && [" ", badge("Leader", "note")]], sort: (row) => row.Node },
      { title: "Health", cell: (row) => health(row.gap, row.status, row.statusText), sort: (row) => RANK[row.status] },
      { title: "Address", cell: (row) => h("code", {}, row.Address), sort: (row) => row.Address, wide: true },
      { title: "Role", cell: (row) => (row.server ? badge("Server") : ""), sort: (row) => (row.server ? 0 : 1), wide: true },
      { title: "Metadata", cell: (row) => tags(Object.entries(row.Meta ?? {}).filter(([, value]) => value).map(([name, value]) => `${name}: ${value}`), 5), wide: true },
    ],
    key: (row) => row.Node,
    text: (row) => [row.Node, row.Address, ...Object.entries(row.Meta ?? {}).flat()].join(" "),
    open: (row) => path`/ui/nodes/${row.Node}`,
    filters: [["With failing checks", (row) => row.status === "critical"]],
    empty: (gap) => empty(gap, "No node is registered", "Each agent registers its own node."),
  });
  page.root.classList.add("current");
  page.root.append(list.element);

  function draw() {
    if (!nodes || !failingChecks || !agents) return;
    const checks = Map.groupBy(failingChecks, (check) => check.Node);
    // Without a leader, the agent probes the nodes itself.
    const gap = worstGap(...[gaps.checks, gaps.agents].map((one) => (one?.isStale ? null : one)));
    list.update(
      nodes.map((node) => {
        const agent = agents.get(node.Node);
        const found = (checks.get(node.Node) ?? []).filter((check) => !agent || check.CheckID !== "serfHealth");
        const [status, statusText] = NOT_ALIVE[agent?.State ?? withoutAgent] ?? describeChecks(found);
        return { ...node, gap, status, statusText, server: agent?.Server, leader: agent?.Leader };
      }),
      gaps.nodes,
      gap,
    );
  }

  await Promise.all([
    followLiveness(page, ({ Nodes, Outage }, gap) => {
      gaps.agents = gap;
      agents = new Map(Nodes.map((one) => [one.Node, one]));
      withoutAgent = Outage ? "unknown" : "";
      if (Outage) { // an agent that is cut off has no catalog
        nodes ??= Nodes.map(({ Node }) => ({ Node, Address: "" }));
        failingChecks ??= [];
      }
      draw();
    }),
    page.follow("/v1/catalog/nodes", (rows, gap) => {
      gaps.nodes = gap;
      nodes = rows;
      draw();
    }),
    page.follow(`/v1/health/state/any?filter=${encodeURIComponent('Status != "passing"')}`, (rows, gap) => {
      gaps.checks = gap;
      failingChecks = rows;
      draw();
    }),
  ]);
}
