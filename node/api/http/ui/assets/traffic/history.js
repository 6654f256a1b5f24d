// Charts of a service's last hour: rate, errors and latency. Pointing at one chart, or the arrow keys, select a time
// in all three. Vertical lines mark the changes to the service.
import { get, path } from "../api.js";
import { selected as selectedDatacenter } from "../datacenters/selected.js";
import { fill, h, s, set } from "../dom.js";
import { figure } from "../parts/figure.js";
import { ms, perSecond, plural, share } from "../parts/format.js";

const MINUTE_MS = 60 * 1000;
/** The time axis covers the shortest of these that holds all points, so a new cluster's charts are readable. */
const SPANS_MIN = [4, 10, 30, 60];
const CHANGES_REFRESH_MS = 15000;
const [WIDTH, HEIGHT] = [600, 100];
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const UNREPORTED = "Not reported: Envoy does not report the calls that it allows, so the charts omit them.";
const MAY_BE_LOW = { text: "The record of a server is missing, so this may be too low." };
const errorShare = (point) => (point.CallsPerSecond ? Math.min(1, point.ErrorsPerSecond / point.CallsPerSecond) : null);

/** A series is its label, its CSS class, and a function that returns a point's value, or null if it has none. */
const charts = (gateway, isUnreported) => [
  {
    title: gateway ? "Requests" : "Calls", format: perSecond, scaleMin: 1,
    series: [["", "served", (point) => point.CallsPerSecond || (point.mayBeLow || isUnreported() ? null : 0)], !gateway && ["rejected", "rejected", (point) => point.RefusalsPerSecond || null]].filter(Boolean),
  },
  { title: "Errors", format: share, scaleMin: 0.01, series: [["", "errors", errorShare]] },
  { title: "Latency", format: ms, scaleMin: 1, series: [["p50", "served", (point) => point.P50Ms || null], ["p99", "tail", (point) => point.P99Ms || null], ["mean", "served", (point) => point.TCPMeanMs || null]] },
];

/** Return `{ element, follow, setUnreported }`. `follow()` keeps the charts current; `setUnreported(true)` explains why they are empty or too low. `onHistory` gets each response. */
export function historyCharts(page, service, { gateway = false, onHistory } = {}) {
  let points = [];
  let changes = [];
  let changesReadAt = -Infinity;
  let stepMs = 0;
  let spanMin = SPANS_MIN.at(-1);
  let end = 0;
  let selectedTime = null;
  const note = h("p", { class: "faint" });
  const panels = charts(gateway, () => unreported).map(chart);
  const grid = h(
    "div",
    { class: "charts", tabindex: 0, role: "group", "aria-label": "Charts. Use the arrow keys to select a time.", onkeydown: step, onblur: () => select(null) },
    panels.map((panel) => panel.element),
  );
  const element = h("section", { class: "card history", "aria-label": "Last hour" }, h("header", {}, h("h2", {}, "Last hour"), note), grid);
  let remark = "";
  let unreported = false;
  let historyGap = null;

  /** A point's horizontal position, from 0 to 1. */
  const position = (point) => 1 - (end - point.at) / (spanMin * MINUTE_MS);

  function chart({ title, format, scaleMin, series }) {
    const values = h("span", { class: "values" });
    const scale = h("span", { class: "scale" });
    const plot = s("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img" });
    const cursor = h("div", { class: "cursor", hidden: true });
    const marks = h("div", {});
    const area = h("div", { class: "plot", onpointermove: point, onpointerdown: point, onpointerleave: () => select(null) }, plot, marks, scale, cursor);
    const axis = h("div", { class: "axis", "aria-hidden": "true" });

    function point({ clientX }) {
      const { left, width } = area.getBoundingClientRect();
      const distance = (one) => Math.abs(position(one) - (clientX - left) / width);
      select(points.reduce((best, one) => (distance(one) < distance(best) ? one : best), points[0])?.at ?? null);
    }

    return {
      element: h("figure", {}, h("figcaption", {}, h("b", {}, title), values), area, axis),
      draw() {
        const peak = Math.max(0, ...series.flatMap(([, , value]) => points.map(value)));
        const top = roundUp(Math.max(scaleMin, peak));
        const lines = series.map(([, name, value]) => [name, runs(points, value).map((run) => run.map((one) => [position(one) * WIDTH, HEIGHT * (1 - value(one) / top)]))]);
        fill(plot, lines.toReversed().map(([name, found]) => s("g", { class: name }, s("path", { class: "area", d: found.map(areaPath).join("") }), s("path", { class: "line", d: found.map(linePath).join("") }))));
        set(plot, { "aria-label": `${title} in the last hour; peak ${format(peak)}` });
        fill(marks, points.filter((one) => changesAt(one).length).map((one) => h("div", { class: "mark", style: { "--at": position(one) } })));
        fill(scale, format(top).replace(/\.0(?!\d)/, ""));
        fill(axis, [`${spanMin} min ago`, `${spanMin / 2} min`, "now"].map((text) => h("span", {}, text)));
      },
      show(shown, isSelected) {
        const gap = (isSelected ? null : historyGap) ?? (shown?.mayBeLow ? MAY_BE_LOW : null);
        const known = series.filter(([, , value]) => shown && value(shown) !== null);
        fill(values, known.length ? known.map(([label, name, value]) => h("span", { class: name }, label && h("small", {}, `${label} `), figure(gap, value(shown), format))) : "–");
        set(cursor, { hidden: !isSelected, style: { "--at": isSelected ? position(shown) : 0 } });
      },
    };
  }

  function select(time) {
    selectedTime = time;
    const selected = points.find((one) => one.at === time);
    for (const panel of panels) panel.show(selected ?? points.at(-1), Boolean(selected));
    fill(note, selected ? [CLOCK.format(selected.at), describe(changesAt(selected))] : unreported ? UNREPORTED : remark);
  }

  /** The changes during a point's interval. The last point also has those that are newer. */
  const changesAt = (point) => changes.filter(({ at }) => at >= point.at && (at < point.at + stepMs || point.at === end));

  async function readChanges() {
    if (performance.now() - changesReadAt < CHANGES_REFRESH_MS) return;
    changesReadAt = performance.now();
    const query = new URLSearchParams({ service, since: new Date(end - SPANS_MIN.at(-1) * MINUTE_MS).toISOString(), limit: 200, brief: "" });
    const { Entries = [] } = await get(`/v1/history?${query}`, { quiet: true, signal: page.signal }).catch(() => ({}));
    changes = Entries.flatMap(({ Time, Changes }) => Changes.filter((one) => !one.Object.startsWith("check/")).map((one) => ({ ...one, at: Date.parse(Time) })));
    for (const panel of panels) panel.draw();
  }

  function step(event) {
    const by = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!by || !points.length) return;
    event.preventDefault();
    const index = selectedTime === null ? points.length - 1 : points.findIndex((one) => one.at === selectedTime);
    select((points[index + by] ?? points[index] ?? points[0]).at);
  }

  function update(history, gap) {
    onHistory?.(history, gap);
    historyGap = gap;
    const { Points, StepSeconds, CompleteSince, UnreachableServers } = history;
    const since = Date.parse(CompleteSince);
    // Where a server's record is missing, zero means unknown, and is drawn as a gap.
    points = Points.map((one) => ({ ...one, at: Date.parse(one.Time), mayBeLow: UnreachableServers > 0 || Date.parse(one.Time) + StepSeconds * 1000 < since }));
    end = points.at(-1)?.at ?? 0;
    stepMs = StepSeconds * 1000;
    spanMin = SPANS_MIN.find((minutes) => points.length * StepSeconds <= minutes * 60) ?? SPANS_MIN.at(-1);
    grid.hidden = !points.some((one) => one.CallsPerSecond || one.RefusalsPerSecond);
    if (gap?.isHidden && selectedDatacenter) remark = "The history of another datacenter requires read access to all services and nodes.";
    else if (gap) remark = gap.text;
    else if (UnreachableServers) remark = `The history of ${plural(UnreachableServers, "unreachable server")} is missing, so values may be too low.`;
    else if (grid.hidden) remark = `No incoming ${gateway ? "requests" : "calls"} were recorded.`;
    else remark = since > points[0].at + 2 * StepSeconds * 1000 ? `A server restarted at ${CLOCK.format(since)}, so earlier values may be too low.` : "";
    for (const panel of panels) panel.draw();
    select(selectedTime);
    if (!grid.hidden) readChanges();
  }

  grid.hidden = true;
  return {
    element,
    follow: () => page.follow(path`/v1/mesh/history/${service}`, update, { block: false, everyS: 5 }),
    setUnreported(value) {
      if (value === unreported) return;
      unreported = value;
      for (const panel of panels) panel.draw();
      select(selectedTime);
    },
  };
}

const describe = ([first, ...others]) => first && ` · ${first.Object} ${first.Action}${others.length ? `, and ${others.length} more` : ""}`;

/** Return the smallest of 1, 2, 5, 10, 20, … that is at least `value`. */
function roundUp(value) {
  const magnitude = 10 ** Math.floor(Math.log10(value));
  return magnitude * [1, 2, 5, 10].find((factor) => factor * magnitude >= value * 0.9999);
}

/** Split the points into runs that have a value, so that gaps stay visible. */
function runs(points, value) {
  const found = [[]];
  for (const point of points) {
    if (value(point) === null) found.push([]);
    else found.at(-1).push(point);
  }
  return found.filter((run) => run.length);
}

/** The line starts slightly before its first point, so that a single point is visible. */
const linePath = (run) => `M${run[0][0] - 2} ${run[0][1]}${run.map(([x, y]) => `L${x.toFixed(1)} ${y.toFixed(1)}`).join("")}`;
const areaPath = (run) => `${linePath(run)}V${HEIGHT}H${run[0][0] - 2}z`;
