// The details panel next to the graph, for the selected service or pair.
import { path } from "../api.js";
import { h, s } from "../dom.js";
import { locate } from "../intentions/rows.js";
import { shownName } from "../parts/accounts.js";
import { badge, health } from "../parts/badge.js";
import { figure, labelled } from "../parts/figure.js";
import { ago, ms, perSecond, plural, rate } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { isGateway, kindLabel, serviceLink } from "../parts/kinds.js";
import { none } from "../parts/states.js";
import { allowButton } from "./allow.js";
import { isGroup } from "./compose.js";
import { byteRate, errorFigure, isAudited, isBlocked, isRejected, loadFigure, NOT_REPORTED, tone, total } from "./figures.js";

const NEIGHBOURS_MAX = 40;

/** A link to a service's page, which reloads the UI for another datacenter. A peer's service has no page. */
function openLink(name, label, kind) {
  const { service, datacenter, peer } = locate(name);
  const href = datacenter ? path`/ui/services/${service}?dc=${datacenter}` : serviceLink(name, kind);
  return !peer && h("a", { class: "button small", href, dir: "auto", target: datacenter ? "_self" : undefined }, label);
}

/** Return the two names of a pair with an arrow between them. */
export const pairName = ({ Source, Destination }) => [
  h("bdi", {}, shownName(Source)), h("span", { class: "to", "aria-label": "calls" }, "→"), h("bdi", {}, shownName(Destination)),
];

const pairLoad = (pair, gap) => (isBlocked(pair) ? "rejected" : loadFigure(gap, total([pair])));

/** Details of the calls from one service to another. `samples`: the history of calls and rejections per second. */
export function pairPanel(pair, gap, samples) {
  const figures = total([pair]);
  const refused = isRejected(pair);
  const audited = !refused && isAudited(pair);
  const reason = refused ? pair.RefusedBy : pair.AuditedBy;
  return [
    h("h2", { class: "pair" }, pairName(pair)),
    h("p", {}, figures.blocked ? badge("Rejected", "bad") : refused ? badge("Partly rejected", "warn") : audited ? badge("Allowed by audit mode", "warn") : health(gap, "passing", "Allowed"), " ", badge(pair.Protocol || "tcp")),
    (refused || audited) && h("div", { class: figures.blocked ? "reason" : "reason warn" }, h("p", {}, reason.Text), allowButton({ ...pair, RefusedBy: reason })),
    h(
      "dl",
      { class: "figures" },
      refused && labelled("Rejected attempts", figure(gap, figures.refusals, perSecond), "bad"),
      (figures.calls > 0 || !refused) && [
        labelled(figures.connections ? "New connections" : "Calls", figure(gap, figures.calls, perSecond)),
        labelled("Errors", errorFigure(gap, figures), tone({ ...figures, blocked: false, refused: false, audited: false })),
        figures.p99 > 0 && [labelled("p50", figure(gap, figures.p50, ms)), labelled("p99", figure(gap, figures.p99, ms))],
        labelled("Active", figure(gap, pair.Active)),
        figures.bytes > 0 && labelled("Data", figure(gap, figures.bytes, byteRate)),
      ],
    ),
    chart(samples),
    h(
      "dl",
      { class: "terms" },
      h("dt", {}, "Total"), h("dd", {}, figure(gap, pair.Calls + pair.Refusals, () => `${plural(pair.Calls, "call")}, ${plural(pair.Errors, "error")}, ${plural(pair.Refusals, "rejected attempt")}`)),
      pair.LastCall && [h("dt", {}, "Last call"), h("dd", {}, ago(pair.LastCall))],
      pair.LastError && [h("dt", {}, "Last error"), h("dd", {}, ago(pair.LastError), pair.FailedBy && `: ${pair.FailedBy}`, pair.FailedOn && ` (on ${pair.FailedOn})`)],
      pair.LastRefusal && [h("dt", {}, "Last rejection"), h("dd", {}, ago(pair.LastRefusal), !refused && pair.RefusedBy.Text && `: ${pair.RefusedBy.Text}`)],
    ),
    h("p", { class: "actions" }, [pair.Source, pair.Destination].map((name) => openLink(name, name))),
  ];
}

/** Details of a service or group: its callers and callees. `gap` is that of the pairs, and `gapOf` returns that of one. */
export function nodePanel(node, pairs, { select, focus, focused, gap, gapOf }) {
  const members = new Set(node.members);
  const callers = pairs.filter((pair) => members.has(pair.Destination) && !members.has(pair.Source));
  const callees = pairs.filter((pair) => members.has(pair.Source) && !members.has(pair.Destination));
  const neighbourList = (title, rows, name, emptyText = "None observed.") => [
    h("h3", {}, title),
    rows.length > 0 && h("ul", { class: "sides" }, rows.slice(0, NEIGHBOURS_MAX).map((pair) => neighbour(pair, name))),
    rows.length > NEIGHBOURS_MAX && h("p", { class: "faint" }, `and ${plural(rows.length - NEIGHBOURS_MAX, "other")}`),
    (gap || !rows.length) && none(gap, emptyText),
  ];
  const neighbour = (pair, name) =>
    h("li", {}, h("button", { class: `link ${tone(total([pair]))}`, type: "button", dir: "auto", onclick: () => select(`${pair.Source}\n${pair.Destination}`) }, isGroup(node.id) ? pairName(pair) : pair[name]), h("span", {}, pairLoad(pair, gapOf(pair))));
  const button = h("button", { class: "button small", type: "button", onclick: () => focus(focused ? "" : node.id) }, icon("focus"), focused ? "Show all services" : isGroup(node.id) ? "Expand group" : "Show only its neighbours");
  return [
    h("h2", { dir: "auto" }, node.name || "Others"),
    isGroup(node.id) ? h("p", { class: "faint" }, node.name ? `${plural(node.members.length, "service")} whose names begin with “${node.name}”` : plural(node.members.length, "service with few neighbours", "services with few neighbours")) : h("p", {}, health(node.statusGap, node.status), " ", kindLabel(node.kind)),
    h("p", { class: "actions" }, button, !isGroup(node.id) && openLink(node.name, isGateway(node.kind) ? "Open the gateway" : "Open the service", node.kind)),
    neighbourList("Called by", callers, "Source", node.unreported ? NOT_REPORTED : undefined),
    neighbourList("Calls", callees, "Destination"),
  ];
}

/** Several pairs between two groups. */
export const edgePanel = (edge, select) => [
  h("h2", {}, figure(edge.gap, edge.pairs.length, (number) => plural(number, "pair"))),
  h("ul", { class: "sides" }, edge.pairs.map((pair) => h("li", {}, h("button", { class: `link pair ${tone(total([pair]))}`, type: "button", onclick: () => select(`${pair.Source}\n${pair.Destination}`) }, pairName(pair)), h("span", {}, pairLoad(pair, edge.gap))))),
];

/** A stacked area chart of the last few minutes: served calls, and rejected calls in red. */
function chart(samples) {
  if (samples.length < 3) return null;
  const [width, height] = [300, 56];
  const top = Math.max(1, ...samples.map(([calls, refusals]) => calls + refusals));
  const x = (n) => ((n / (samples.length - 1)) * width).toFixed(1);
  const y = (value) => (height - (value / top) * (height - 4)).toFixed(1);
  const area = (upper, lower) =>
    `M${samples.map((one, n) => `${x(n)} ${y(upper(one))}`).join("L")}L${samples.map((one, n) => `${x(n)} ${y(lower(one))}`).reverse().join("L")}z`;
  return h(
    "figure",
    { class: "chart" },
    s(
      "svg",
      { viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      s("path", { class: "served", d: area(([calls]) => calls, () => 0) }),
      s("path", { class: "refused", d: area(([calls, refusals]) => calls + refusals, ([calls]) => calls) }),
    ),
    h("figcaption", {}, `Calls per second since this page was opened; peak ${rate(top)}`),
  );
}
