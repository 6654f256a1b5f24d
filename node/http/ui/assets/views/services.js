// The service list, with instance counts and health.
import { h } from "../dom.js";
import { health, tag } from "../parts/badge.js";
import { count, plural } from "../parts/format.js";
import { EXTERNAL, followKinds, isGateway, kindLabel, serviceLink } from "../parts/kinds.js";
import { empty } from "../parts/states.js";
import { table } from "../parts/table.js";
import { onStatus } from "../status.js";

const RANK = { critical: 0, warning: 1, none: 2, passing: 3 };

/** `row.CallsFail`: the sidecars report failing calls, regardless of the health checks. `row.Missing`: it is used, but not registered. */
function status(row) {
  if (row.ChecksCritical || row.Unreachable || row.CallsFail || row.Missing) return "critical";
  if (row.ChecksWarning) return "warning";
  return row.InstanceCount ? "passing" : "none";
}

function statusText(row) {
  if (row.ChecksCritical) return `${count(row.ChecksCritical)} of ${count(row.InstanceCount)} failing`;
  if (row.Unreachable) return `${count(row.Unreachable)} of ${count(row.InstanceCount)} without a sidecar`;
  if (row.Missing) return "Not registered";
  if (row.CallsFail) return "Calls failing";
  if (row.ChecksWarning) return `${count(row.ChecksWarning)} of ${count(row.InstanceCount)} with warnings`;
  return row.Kind === EXTERNAL && !row.InstanceCount ? "No health checks" : undefined;
}

export async function show(page) {
  page.title("Services");
  const services = table({
    label: "Services",
    columns: [
      { title: "Service", cell: (row) => [row.Name, kindLabel(row.Kind)], sort: (row) => row.Name },
      { title: "Health", cell: (row) => health(status(row), statusText(row)), sort: (row) => RANK[status(row)] },
      { title: "Instances", cell: (row) => count(row.InstanceCount), sort: (row) => row.InstanceCount, end: true, wide: true },
      { title: "Nodes", cell: (row) => plural(row.Nodes.length, "node"), sort: (row) => row.Nodes.length, wide: true, short: true },
      { title: "Tags", cell: (row) => row.Tags.slice(0, 6).map(tag), wide: true },
    ],
    key: (row) => row.Name,
    text: (row) => [row.Name, row.Kind, ...row.Tags, ...row.Nodes].join(" "),
    open: (row) => serviceLink(row.Name, row.Kind),
    filters: [["Failing", (row) => status(row) === "critical"], ["Warning", (row) => row.ChecksWarning > 0], ["Gateways", (row) => isGateway(row.Kind)], ["External", (row) => row.Kind === EXTERNAL]],
    empty: () => empty("No services yet", "Register one: ", h("code", {}, "lictor services register -name web -port 80")),
  });
  page.root.append(services.element);
  let catalogRows = null;
  let failing = new Set();
  let missing = new Set();
  let kinds = new Map();
  const draw = () => {
    if (!catalogRows) return;
    // Gateways that are not running, and external services that are only a destination, are not in the catalog.
    const registered = new Set(catalogRows.map((row) => row.Name));
    const declared = [...kinds.keys()].filter((name) => !registered.has(name)).map((Name) => ({ Name, InstanceCount: 0, Nodes: [], Tags: [] }));
    services.update([...catalogRows, ...declared].map((row) => ({ ...row, Kind: kinds.get(row.Name) ?? row.Kind, CallsFail: failing.has(row.Name), Missing: missing.has(row.Name) })));
  };
  followKinds(page, (latest) => ((kinds = latest), draw()));
  onStatus(({ Troubles }) => {
    failing = new Set(Troubles.filter(({ Level }) => Level === 0).map(({ Service }) => Service));
    missing = new Set(Troubles.filter(({ Cause }) => Cause === "not-registered").map(({ Service }) => Service));
    draw();
  }, page.signal);
  await page.follow("/v1/internal/ui/services", (rows) => {
    catalogRows = rows.filter((row) => row.Kind !== "connect-proxy");
    draw();
  });
}
