// The cluster view's diagram of the links from this datacenter, with their state, round-trip time and replication lag.
import { h, patch } from "../dom.js";
import { gapOfRow } from "../gaps.js";
import { withCommands } from "../mesh/cards.js";
import { badge, health } from "../parts/badge.js";
import { figure } from "../parts/figure.js";
import { ms, plural } from "../parts/format.js";
import { renderIfChanged, renderKeyed } from "../parts/keyed.js";
import { sectionIn } from "./selector.js";

const CAUSES = /^(link-|wan-join|replication-)/;
const REPLICATION = { replicating: ["passing", "Replicating"], syncing: ["warning", "Synchronizing"], blocked: ["critical", "Replication blocked"], failing: ["critical", "Replication failing"] };

/** Return `{ element, update(status, gap) }`. The element is hidden in a cluster that is not federated. */
export function datacenterLinks() {
  const own = h("div", {});
  const others = h("ul", {});
  const diagram = h("div", { class: "links" }, own, others);
  const alerts = h("div", {});
  const element = h("section", { class: "card federation", "aria-label": "Datacenters", hidden: true }, h("h2", {}, "Datacenters"), diagram, alerts);
  function update({ Datacenters: [local, ...remote], Troubles }, statusGap) {
    const gap = gapOfRow(statusGap);
    const problems = Troubles.filter(({ Cause }) => CAUSES.test(Cause));
    element.hidden = !local && !problems.length;
    diagram.hidden = !local;
    if (local) renderIfChanged(own, [local, gap], () => h("div", { class: "site" }, h("b", {}, local.Name), replication(local, gap)));
    renderKeyed(others, remote.map((row) => ({ ...row, gap })).sort((a, b) => (a.Name < b.Name ? -1 : 1)), ({ Name }) => Name, link);
    renderIfChanged(alerts, problems, () => h("ul", { class: "alerts" }, problems.map(problem)));
  }
  return { element, update };
}

function link({ Name }) {
  const wire = h("div", { class: "wire" });
  const facts = h("div", {});
  const element = h("li", {}, wire, h("div", { class: "site" }, h("a", { href: sectionIn(Name), target: "_self" }, Name), facts));
  function update(row) {
    const isUp = row.Link === "up";
    element.className = !isUp ? "bad" : row.ReachableServers < row.Servers ? "warn" : "good";
    patch(wire, isUp ? health(row.gap, "passing", `Up, RTT ${ms(row.RoundTripMs)}`) : health(row.gap, "critical", `Down for ${duration(row.DownForMs)}`));
    patch(facts, h("p", { class: "faint" }, figure(row.gap, row.ReachableServers), ` of ${plural(row.Servers, "server")} reachable`), replication(row, row.gap));
  }
  return { element, update };
}

function replication({ Replication, Primary, LagMs }, gap) {
  if (!Replication) return h("p", { class: "faint" }, "Replication unknown");
  if (Replication === "primary") return h("p", {}, badge("Primary", "note"));
  const lag = LagMs === null ? "never synchronized" : `lag ${duration(LagMs)}`;
  return h("p", {}, health(gap, ...(REPLICATION[Replication] ?? ["warning", Replication])), ` from ${Primary}, `, h("span", { class: "lag" }, lag));
}

export const problem = ({ Level, Text, Remedy }) => h("li", { class: Level < 3 ? "bad" : "warn" }, h("div", {}, h("p", {}, Text), h("p", { class: "remedy" }, withCommands(Remedy))));

export function duration(milliseconds) {
  const seconds = Math.floor(milliseconds / 1000);
  return seconds < 120 ? `${seconds} s` : seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}
