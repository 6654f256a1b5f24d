// The live mesh view: calls between services, with their rates, latencies and rejections.
import { inDatacenter } from "../datacenters/selected.js";
import { fill, h, patch, uid } from "../dom.js";
import { busiest, compose, isGroup, withoutDeparted } from "../mesh/compose.js";
import { cards } from "../mesh/cards.js";
import { affectsHealth, errorStatus, formatErrorRate, formatLoad, loadParts, rateCell, isAudited, isOutage, isRejected, describeFigures, shortMs, tone, total, totalsByService, unreportedServices } from "../mesh/figures.js";
import { graph } from "../mesh/graph.js";
import { idleLists } from "../mesh/idle.js";
import { edgePanel, nodePanel, pairName, pairPanel } from "../mesh/panel.js";
import { start } from "../mesh/start.js";
import { asKnown } from "../parts/badge.js";
import { count, ms, plural, rate } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { followKinds, KIND_NAMES, kindLabel } from "../parts/kinds.js";
import { empty, none } from "../parts/states.js";
import { table } from "../parts/table.js";
import { onStatus } from "../status.js";
import { egressTable } from "../traffic/egress.js";
import { incomingTotals } from "../traffic/live.js";

const SAMPLES_MAX = 150;
/** The name under which the servers are registered. */
const SERVERS = "consul";

export async function show(page) {
  const params = new URLSearchParams(location.search);
  const state = { focus: params.get("focus") ?? "", selected: params.get("pick") ?? "", list: params.get("as") === "list", search: "" };
  let samples = new Map();
  let traffic = null;
  let services = null;
  let kinds = new Map();
  let problems = [];
  let shown = null;
  const gaps = { traffic: null, services: null };
  const incoming = incomingTotals(page, draw);

  const graphView = graph({ select, signal: page.signal });
  const panel = h("aside", { class: "card beside", "aria-label": "Details", "aria-live": "off" });
  const alerts = h("section", { class: "attention", "aria-label": "Needs attention" });
  const totals = h("dl", { class: "figures wide-figures" });
  const nothing = h("div", {});
  const breadcrumbs = h("p", { class: "crumbs" });
  const truncationNote = h("p", { class: "crumbs faint" });
  const legend = h("p", { class: "legend faint" }, "Lines show calls per second, p99 latency, and errors if there are any. For TCP, they show open connections and bytes.");
  const idle = idleLists();
  const leaving = egressTable();
  const names = h("datalist", { id: uid("names") });
  const search = h("input", {
    type: "search", placeholder: "Find a service", "aria-label": "Find a service", list: names.id, dir: "auto",
    spellcheck: "false", autocomplete: "off", data: { search: "" }, oninput: find,
    onkeydown: (event) => event.key === "Enter" && found()?.size && focus(shown.all.includes(search.value) ? search.value : [...found()][0]),
  });
  const modes = ["Graph", "List"].map((name, n) =>
    h("button", { type: "button", onclick: () => change({ list: n === 1 }) }, name),
  );
  const pairs = table({
    label: "Calls",
    columns: [
      { title: "From and to", cell: (row) => [pairName(row), row.kinds.map(kindLabel)], sort: (row) => row.Source },
      { title: "Calls/s", cell: (row) => rateCell(total([row])), sort: (row) => -row.CallsPerSecond, end: true },
      { title: "Errors", cell: (row) => formatErrorRate(total([row])), sort: (row) => -total([row]).failureShare, end: true },
      { title: "Rejected/s", cell: (row) => h("span", { class: isRejected(row) ? "bad-text" : null }, rate(row.RefusalsPerSecond)), sort: (row) => -row.RefusalsPerSecond, end: true },
      { title: "p50", cell: (row) => (row.P50Ms ? ms(row.P50Ms) : "–"), sort: (row) => -row.P50Ms, end: true, wide: true },
      { title: "p99", cell: (row) => (row.P99Ms ? ms(row.P99Ms) : "–"), sort: (row) => -row.P99Ms, end: true, wide: true },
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
    const isCertain = () => isPicked || shown.all.filter((name) => name.toLowerCase().includes(state.search)).length === 1;
    if (shown?.all.includes(search.value) && isCertain()) focus(search.value);
    else draw();
  }

  /** The nodes that match the search; null if there is no search. */
  function found() {
    if (!state.search || !shown) return null;
    return new Set(shown.nodes.filter((node) => [node.name, ...node.members].some((name) => name.toLowerCase().includes(state.search))).map((node) => node.id));
  }

  function draw() {
    if (!traffic || !services) return;
    leaving.update(traffic);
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
      return { ...edge, figures, tone: stopped ? "bad" : tone(figures) };
    });
    const drawn = busiest(shown.edges, state.selected);
    if (names.childElementCount !== all.length) fill(names, all.map((name) => h("option", { value: name })));
    drawing.hidden = state.list;
    graphView.element.hidden = legend.hidden = !shown.nodes.length;
    pairs.element.hidden = !state.list;
    if (state.list) pairs.update(current.map((pair) => ({ ...pair, kinds: [kinds.get(pair.Source), kinds.get(pair.Destination)] })), gaps.traffic);
    else graphView.update({ nodes: shown.nodes, edges: drawn, all: shown.edges }, { selected: state.selected, found: found() });
    truncationNote.hidden = drawn.length === shown.edges.length;
    fill(truncationNote, `The ${count(drawn.length)} busiest of ${count(shown.edges.length)} lines are drawn. Select a service to see all its lines, or a group to expand it.`);
    drawTotals();
    drawNavigation();
    drawPanel();
    drawAlerts();
  }

  function describeNode(node) {
    const members = new Set(node.members);
    const inbound = traffic.Pairs.filter((pair) => members.has(pair.Destination));
    const outbound = traffic.Pairs.filter((pair) => members.has(pair.Source));
    const [served, sent] = [incoming.totals.get(node.id) ?? total(inbound), total(outbound)];
    const group = isGroup(node.id);
    if (!group && served.p99) served.p99 = shown.served.get(node.name).p99;
    const level = Math.min(...problems.filter((one) => members.has(one.Service) && affectsHealth(one)).map((one) => one.Level));
    // Calls reveal more than checks: an app without a check may be down.
    const byErrors = worst(node.members.map((name) => errorStatus(shown.served.get(name))));
    const status = asKnown(worst([...node.members.map((name) => services.get(name)), byErrors, { 0: "critical", 2: "warning" }[level]]), gaps.services ?? gaps.traffic);
    const name = group ? node.name || "others" : node.name;
    const size = group ? plural(node.members.length, "service") : "";
    const kind = group ? undefined : kinds.get(node.name);
    const calling = sent.refused && !sent.calls ? "rejected" : `makes ${loadParts(sent)[0]}`;
    const unreported = node.members.some((member) => shown.unreported.has(member));
    const isUnknown = unreported && !served.calls;
    const rateText = isUnknown && !sent.calls ? "not reported" : (inbound.length || served.calls) && !isUnknown ? formatLoad(served) : outbound.length ? calling : gaps.traffic ? "no visible calls" : "no calls";
    const line = group ? `${size}, ${rateText}` : served.p99 ? `${rateText}, p99 ${shortMs(served.p99)}` : rateText;
    return {
      ...node, status, line, kind, unreported, title: name,
      shortLine: size || rateText.replace("makes ", "").split(", ")[0],
      tone: level === 0 || byErrors === "critical" ? "bad" : level < 3 || byErrors === "warning" ? "warn" : "still",
      summary: `${kind ? `${KIND_NAMES[kind]}, ` : ""}${size || status}; ${isUnknown ? "incoming calls are not reported" : `serves ${describeFigures(served)}`}`,
    };
  }

  function drawTotals() {
    const figure = (label, value, style) => h("div", { class: style }, h("dt", {}, label), h("dd", {}, value));
    const sum = gaps.traffic ? incoming.sum([...services.keys()]) : total(traffic.Pairs);
    const unknown = gaps.traffic?.isHidden ? "hidden" : "unknown";
    patch(
      totals,
      figure("Calls", sum ? `${rate(sum.calls)}/s` : unknown),
      figure("Errors", sum ? formatErrorRate(sum) : unknown, sum?.failureShare >= 0.01 ? "warn" : null),
      figure("Rejected attempts", sum ? `${rate(sum.refusals)}/s` : unknown, sum?.refusals ? "bad" : null),
      figure("Active", gaps.traffic ? unknown : count(sum.active)),
      figure(gaps.services?.isHidden ? "Visible services" : "Services", count(shown.all.length)),
    );
  }

  function drawNavigation() {
    breadcrumbs.hidden = !state.focus;
    if (state.focus) {
      const name = isGroup(state.focus) ? state.focus.slice("group:".length) || "others" : state.focus;
      patch(breadcrumbs, h("button", { class: "link", type: "button", onclick: () => focus("") }, "All services"), icon("next"), h("b", { dir: "auto" }, name));
    }
    idle.update(state.focus ? [] : shown.idle, traffic, { problems, kinds, gap: gaps.traffic, open: !shown.nodes.length });
  }

  function drawPanel() {
    const pair = traffic.Pairs.find((one) => `${one.Source}\n${one.Destination}` === state.selected);
    const node = shown.nodes.find((one) => one.id === state.selected);
    const edge = shown.edges.find((one) => one.id === state.selected);
    const close = h("button", { class: "quiet close", type: "button", "aria-label": "Close the details", onclick: dismiss }, icon("close"));
    let details;
    if (pair) details = pairPanel(pair, samples.get(state.selected) ?? []);
    else if (node) details = nodePanel(node, traffic.Pairs, node.status, { select, focus, focused: state.focus === node.id, gap: gaps.traffic });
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
    problems = status.Troubles.filter(({ Cause }) => Cause !== "quorum"); // the frame shows that one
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
      services = new Map(rows.filter((row) => row.Kind !== "connect-proxy" && row.Name !== SERVERS).map((row) => [row.Name, row.ChecksCritical || row.Unreachable ? "critical" : row.ChecksWarning ? "warning" : row.InstanceCount ? "passing" : "none"]));
      draw();
    }),
  ]);
}

const worst = (found) => ["critical", "warning", "passing"].find((one) => found.includes(one)) ?? "none";
