// The live mesh view: calls between services, with their rates, latencies and rejections.
import { inDatacenter } from "../datacenters/selected.js";
import { fill, h, patch, uid } from "../dom.js";
import { NOT_LOADED, gapOfRow, worstGap } from "../gaps.js";
import { busiest, compose, isGroup, withoutDeparted } from "../mesh/compose.js";
import { cards, stableOrder } from "../mesh/cards.js";
import { affectsHealth, errorFigure, errorStatus, formatLoad, loadParts, rateCell, isAudited, isOutage, isRejected, describeFigures, shortMs, tone, total, totalsByService, unreportedServices } from "../mesh/figures.js";
import { graph } from "../mesh/graph.js";
import { idleLists } from "../mesh/idle.js";
import { edgePanel, nodePanel, pairName, pairPanel } from "../mesh/panel.js";
import { start } from "../mesh/start.js";
import { asKnown, catalogStatus, worstStatus } from "../parts/badge.js";
import { figure, figureText, labelled } from "../parts/figure.js";
import { count, ms, perSecond, plural, rate } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { followKinds, KIND_NAMES, kindLabel } from "../parts/kinds.js";
import { empty, none } from "../parts/states.js";
import { table } from "../parts/table.js";
import { onStatus, statusGap } from "../status.js";
import { egressTable } from "../traffic/egress.js";
import { incomingTotals, silenceOf } from "../traffic/live.js";

const SAMPLES_MAX = 150;
/** The name under which the servers are registered. */
const SERVERS = "consul";

export async function show(page) {
  const params = new URLSearchParams(location.search);
  const state = { focus: params.get("focus") ?? "", selected: params.get("pick") ?? "", list: params.get("as") === "list", search: "" };
  let samples = new Map();
  let traffic = null;
  let catalog = null;
  /** The rows of the catalog by name, with those of the services on hidden nodes. */
  let services = null;
  let kinds = new Map();
  let problems = [];
  const inOrder = stableOrder();
  let shown = null;
  const gaps = { traffic: NOT_LOADED, services: NOT_LOADED };
  const incoming = incomingTotals(page, draw);

  const graphView = graph({ select, signal: page.signal });
  const panel = h("aside", { class: "card beside", "aria-label": "Details", "aria-live": "off" });
  const alerts = h("section", { class: "attention", "aria-label": "Needs attention" });
  const totals = h("dl", { class: "figures wide-figures" });
  const nothing = h("div", {});
  const breadcrumbs = h("p", { class: "crumbs" });
  const truncationNote = h("p", { class: "crumbs faint" });
  const legend = h("p", { class: "legend faint" }, "Lines show calls per second, p99 latency, and errors if there are any. For TCP, they also show open connections and bytes.");
  const idle = idleLists();
  const leaving = egressTable();
  const names = h("datalist", { id: uid("names") });
  const search = h("input", {
    type: "search", placeholder: "Find a service", "aria-label": "Find a service", list: names.id, dir: "auto",
    spellcheck: "false", autocomplete: "off", data: { search: "" }, oninput: find,
    onkeydown: (event) => event.key === "Enter" && focusFirstMatch(),
  });
  const modes = ["Graph", "List"].map((name, n) =>
    h("button", { type: "button", onclick: () => change({ list: n === 1 }) }, name),
  );
  const pairs = table({
    label: "Calls",
    columns: [
      { title: "From and to", cell: (row) => [pairName(row), row.kinds.map(kindLabel)], sort: (row) => row.Source },
      { title: "Calls/s", cell: (row) => rateCell(row.gap, total([row])), sort: (row) => -row.CallsPerSecond, end: true },
      { title: "Errors", cell: (row) => errorFigure(row.gap, total([row])), sort: (row) => -total([row]).failureShare, end: true },
      { title: "Rejected/s", cell: (row) => figure(row.gap, row.RefusalsPerSecond, (value) => h("span", { class: isRejected(row) ? "bad-text" : null }, rate(value))), sort: (row) => -row.RefusalsPerSecond, end: true },
      { title: "p50", cell: (row) => figure(row.gap, row.P50Ms || undefined, ms), sort: (row) => -row.P50Ms, end: true, wide: true },
      { title: "p99", cell: (row) => figure(row.gap, row.P99Ms || undefined, ms), sort: (row) => -row.P99Ms, end: true, wide: true },
    ],
    key: (row) => `${row.Source}\n${row.Destination}`,
    text: (row) => `${row.Source} ${row.Destination} ${row.Protocol}`,
    open: (row) => () => select(`${row.Source}\n${row.Destination}`),
    filters: [["Rejected", isRejected], ["With errors", (row) => row.ErrorsPerSecond > 0], ["By audit mode", isAudited]],
    empty: (gap) => none(gap, "No recent calls."),
  });
  const drawing = h("div", { class: "card stage" }, breadcrumbs, truncationNote, graphView.element, legend, idle.elements);
  const content = h("div", { class: "mesh", data: { room: "" }, onkeydown: (event) => event.key === "Escape" && state.selected && dismiss() }, h("div", { class: "column" }, drawing, pairs.element, leaving.element), panel);
  page.title("Mesh", h("div", { class: "search" }, icon("search"), search, names), h("div", { class: "choice", role: "group", "aria-label": "Show as" }, modes));

  function change(next) {
    Object.assign(state, next);
    const query = new URLSearchParams();
    if (state.focus) query.set("focus", state.focus);
    if (state.selected) query.set("pick", state.selected);
    if (state.list) query.set("as", "list");
    history.replaceState(null, "", inDatacenter(`/ui/mesh${query.size ? `?${query}` : ""}`));
    draw();
  }

  function select(id) {
    change({ selected: id === state.selected ? "" : id });
  }

  /** Close the details panel. If it had focus, return the focus to the graph or list. */
  function dismiss() {
    const hadFocus = panel.contains(document.activeElement);
    change({ selected: "" });
    if (hadFocus) (state.list ? pairs.element.querySelector("tbody :is(a, button)") : drawing.querySelector('.node[tabindex="0"]'))?.focus({ preventScroll: true });
  }

  function focus(id) {
    search.value = state.search = "";
    graphView.resetLayout();
    change({ focus: id, selected: id });
  }

  /** Go to a service that was picked from the suggestions, or whose name is no part of another. */
  function find({ inputType }) {
    state.search = search.value.trim().toLowerCase();
    const isPicked = !inputType || inputType === "insertReplacementText";
    const isCertain = () => isPicked || shown.all.filter(matches).length === 1;
    if (shown?.all.includes(search.value) && isCertain()) focus(search.value);
    else draw();
  }

  const matches = (name) => name.toLowerCase().includes(state.search);

  function focusFirstMatch() {
    if (!state.search || !shown) return;
    const id = shown.all.includes(search.value) ? search.value : ([...found()][0] ?? shown.all.find(matches));
    if (id) focus(id);
  }

  /** Return the gap that silent agents leave in the calls to these services. */
  const silenceAt = (members) => silenceOf(traffic, members.flatMap((name) => services.get(name)?.Nodes ?? []));
  const gapOfPair = (pair) => worstGap(gapOfRow(gaps.traffic), silenceAt([pair.Destination]));

  /** The nodes that match the search; null if there is no search. */
  function found() {
    if (!state.search || !shown) return null;
    return new Set(shown.nodes.filter((node) => [node.name, ...node.members].some(matches)).map((node) => node.id));
  }

  function draw() {
    if (!traffic || !catalog) return;
    const onHiddenNodes = [...kinds].filter(([, kind]) => !kind).map(([Name]) => ({ Name, Nodes: [] }));
    services = new Map([...onHiddenNodes, ...catalog].filter((row) => row.Kind !== "connect-proxy" && row.Name !== SERVERS).map((row) => [row.Name, row]));
    leaving.update(traffic, gaps.traffic);
    modes.forEach((mode, n) => mode.setAttribute("aria-pressed", String(state.list === (n === 1))));
    const current = withoutDeparted(traffic.Pairs, services);
    const all = [...new Set([...services.keys(), ...current.flatMap((pair) => [pair.Source, pair.Destination])])].sort();
    if (!all.length) {
      drawAlerts();
      const gap = gaps.services ?? gaps.traffic;
      patch(nothing, gap ? empty(gap) : start());
      return nothing.isConnected || fill(page.root, alerts, nothing);
    }
    if (!content.isConnected) fill(page.root, totals, alerts, content);
    incoming.watch(gaps.traffic?.isHidden ? [...services.keys()] : []);
    const called = [...incoming.totals].filter(([, { calls, refusals }]) => calls || refusals).map(([name]) => name);
    shown = { ...compose(all, current, state.focus, called), all, unreported: unreportedServices(traffic), served: new Map([...totalsByService(traffic), ...incoming.totals]) };
    shown.nodes = shown.nodes.map(describeNode);
    shown.edges = shown.edges.map((edge) => {
      const figures = total(edge.pairs);
      const stopped = problems.some((one) => isOutage(one) && edge.pairs.some((pair) => pair.Destination === one.Service && pair.ErrorsPerSecond > 0));
      const gap = isGroup(edge.from) || isGroup(edge.to) ? worstGap(gaps.traffic, silenceAt(edge.pairs.map((pair) => pair.Destination))) : gapOfPair(edge.pairs[0]);
      return { ...edge, figures, gap, tone: stopped ? "bad" : tone(figures) };
    });
    const drawn = busiest(shown.edges, state.selected);
    if (names.childElementCount !== all.length) fill(names, all.map((name) => h("option", { value: name })));
    drawing.hidden = state.list;
    graphView.element.hidden = legend.hidden = !shown.nodes.length;
    pairs.element.hidden = !state.list;
    if (state.list) pairs.update(current.filter((pair) => matches(pair.Source) || matches(pair.Destination)).map(describePair), gaps.traffic, statusGap());
    else graphView.update({ nodes: shown.nodes, edges: drawn, all: shown.edges }, { selected: state.selected, found: found() });
    truncationNote.hidden = drawn.length === shown.edges.length;
    fill(truncationNote, `The ${count(drawn.length)} busiest of ${count(shown.edges.length)} lines are drawn. Select a service to see all its lines, or a group to expand it.`);
    drawTotals();
    drawNavigation();
    drawPanel();
    drawAlerts();
  }

  const describePair = (pair) => ({ ...pair, gap: gapOfPair(pair), kinds: [kinds.get(pair.Source), kinds.get(pair.Destination)] });

  function describeNode(node) {
    const members = new Set(node.members);
    const inbound = traffic.Pairs.filter((pair) => members.has(pair.Destination));
    const outbound = traffic.Pairs.filter((pair) => members.has(pair.Source));
    const [served, sent] = [incoming.totals.get(node.id) ?? total(inbound), total(outbound)];
    const group = isGroup(node.id);
    if (!group && served.p99) served.p99 = shown.served.get(node.name).p99;
    const level = Math.min(...problems.filter((one) => members.has(one.Service) && affectsHealth(one)).map((one) => one.Level));
    // Calls reveal more than checks: an app without a check may be down.
    const byErrors = worstStatus(node.members.map((name) => errorStatus(shown.served.get(name))));
    const status = worstStatus([...node.members.map((name) => services.has(name) && catalogStatus(services.get(name))), byErrors, { 0: "critical", 2: "warning" }[level], gaps.services?.isHidden && "passing"]);
    const nodeGap = worstGap(gaps.services, gaps.traffic, statusGap());
    const servedGap = worstGap(incoming.totals.has(node.id) ? null : gaps.traffic, silenceAt(node.members));
    const name = group ? node.name || "others" : node.name;
    const size = group ? plural(node.members.length, "service") : "";
    const kind = group ? undefined : kinds.get(node.name);
    const calling = sent.refused && !sent.calls ? "rejected" : `makes ${figureText(gaps.traffic, sent.calls + sent.connections, () => loadParts(sent)[0])}`;
    const unreported = node.members.some((member) => shown.unreported.has(member));
    const isUnknown = unreported && !served.calls;
    const asServed = (text) => figureText(servedGap, served.calls + served.connections + served.refusals, () => text);
    const rateText = isUnknown && !sent.calls ? "not reported" : (inbound.length || served.calls) && !isUnknown ? asServed(formatLoad(served)) : outbound.length ? calling : figureText(worstGap(gaps.traffic, servedGap), 0, () => "no calls");
    const line = group ? `${size}, ${rateText}` : served.p99 && !servedGap ? `${rateText}, p99 ${shortMs(served.p99)}` : rateText;
    return {
      ...node, status, statusGap: nodeGap, line, kind, unreported, title: name,
      shortLine: size || rateText.replace("makes ", "").split(", ")[0],
      tone: level === 0 || byErrors === "critical" ? "bad" : level < 3 || byErrors === "warning" ? "warn" : "still",
      summary: `${kind ? `${KIND_NAMES[kind]}, ` : ""}${size || asKnown(status, nodeGap)}; ${isUnknown ? "incoming calls are not reported" : `serves ${asServed(describeFigures(served))}`}`,
    };
  }

  function drawTotals() {
    const gap = worstGap(gaps.traffic, silenceAt([...services.keys()]));
    const visible = total(traffic.Pairs);
    const sum = (gaps.traffic?.isHidden && incoming.sum([...services.keys()])) || visible;
    patch(
      totals,
      labelled("Calls", figure(gap, sum.calls, perSecond)),
      labelled("Errors", errorFigure(gap, sum), sum.failureShare >= 0.01 && "warn"),
      labelled("Rejected attempts", figure(gap, sum.refusals, perSecond), sum.refusals > 0 && "bad"),
      labelled("Active", figure(gap, visible.active)),
      labelled("Services", figure(worstGap(gaps.services, gaps.traffic), shown.all.length)),
    );
  }

  function drawNavigation() {
    breadcrumbs.hidden = !state.focus;
    if (state.focus) {
      const name = isGroup(state.focus) ? state.focus.slice("group:".length) || "others" : state.focus;
      patch(breadcrumbs, h("button", { class: "link", type: "button", onclick: () => focus("") }, "All services"), icon("next"), h("b", { dir: "auto" }, name));
    }
    const listed = state.focus ? [] : shown.idle.filter(matches);
    idle.update(listed, traffic, { problems, kinds, gap: gaps.traffic ?? silenceAt(listed), open: !shown.nodes.length || Boolean(state.search) });
  }

  function drawPanel() {
    const pair = traffic.Pairs.find((one) => `${one.Source}\n${one.Destination}` === state.selected);
    const node = shown.nodes.find((one) => one.id === state.selected);
    const edge = shown.edges.find((one) => one.id === state.selected);
    const close = h("button", { class: "quiet close", type: "button", "aria-label": "Close the details", onclick: dismiss }, icon("close"));
    let details;
    if (pair) details = pairPanel(pair, gapOfPair(pair), samples.get(state.selected) ?? []);
    else if (node) details = nodePanel(node, traffic.Pairs, { select, focus, focused: state.focus === node.id, gap: gaps.traffic, gapOf: gapOfPair });
    else if (edge) details = edgePanel(edge, select);
    panel.hidden = !details;
    patch(panel, details && [close, details]);
  }

  function drawAlerts() {
    const problemCards = cards(problems, traffic ?? { Pairs: [] }, select, { all: state.all, showAll: () => change({ all: true }) });
    alerts.hidden = !problemCards;
    patch(alerts, problemCards);
  }

  function recordSamples() {
    const appended = (pair, id) => [id, [...(samples.get(id) ?? []), [pair.CallsPerSecond, pair.RefusalsPerSecond]].slice(-SAMPLES_MAX)];
    samples = new Map(traffic.Pairs.map((pair) => appended(pair, `${pair.Source}\n${pair.Destination}`)));
  }

  onStatus((status) => {
    problems = inOrder(status.Troubles.filter(({ Cause }) => Cause !== "quorum")); // the frame shows that one
    draw();
  }, page.signal);
  await Promise.all([
    followKinds(page, (latest) => ((kinds = latest), draw())),
    page.follow("/v1/mesh/traffic", (data, gap) => {
      traffic = data;
      gaps.traffic = gap;
      if (!gap?.isFailure) recordSamples();
      draw();
    }),
    page.follow("/v1/internal/ui/services", (rows, gap) => {
      gaps.services = gap;
      catalog = rows;
      draw();
    }),
  ]);
}
