// The intentions view: a matrix and a list, both editable.
import { get } from "../api.js";
import { h, patch } from "../dom.js";
import { NOT_LOADED } from "../gaps.js";
import { ANY, PAIR, effect, callerOf, ofInstance, servicesOf, sourceOf } from "../intentions/rows.js";
import { edit } from "../intentions/editor.js";
import { matrix } from "../intentions/matrix.js";
import { summary } from "../intentions/permissions.js";
import { auditBadge, conditionsOf, pairOf } from "../intentions/rule.js";
import { liveVerdicts } from "../intentions/verdicts.js";
import { shownName } from "../parts/accounts.js";
import { badge } from "../parts/badge.js";
import { figure } from "../parts/figure.js";
import { rate } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { empty } from "../parts/states.js";
import { table } from "../parts/table.js";
import { onStatus } from "../status.js";
import { auditedServices, followTraffic, silenceOf } from "../traffic/live.js";

const BADGES = { allow: ["Allow", "good"], deny: ["Deny", "bad"], requests: ["By request", "note"] };
const DEFAULTS = { allow: "All calls are allowed by default. Create an intention to deny calls.", deny: "All calls are denied by default. Create an intention to allow one service to call another." };
const UNDECIDED = { text: "It is not known yet which intention decides each call." };
const side = (name, service) => (name === ANY ? h("span", { class: "faint" }, "All services") : service ? [shownName(service), h("span", { class: "faint" }, ` ${name}`)] : shownName(name));

export async function show(page) {
  const state = { intentions: null, gap: null, traffic: null, byDefault: "", names: [] };
  const destination = new URLSearchParams(location.search).get("to");
  let trafficGap = NOT_LOADED;
  const live = new Set();
  const add = (initial = {}) => edit(initial, state, live);
  const create = h("button", { class: "button primary", type: "button", disabled: true, onclick: () => add() }, icon("add"), "New intention");
  const trafficNote = h("p", { class: "faint" });
  const verdictsFor = liveVerdicts(draw, page.signal);
  const list = table({
    label: "Intentions",
    columns: [
      { title: "From", cell: (row) => [side(row.SourceName, row.SourceService), row.SourcePeer && h("span", { class: "faint" }, ` in peer ${row.SourcePeer}`)], sort: (row) => row.SourceName },
      { title: "To", cell: (row) => side(row.DestinationName, row.DestinationService), sort: (row) => row.DestinationName },
      { title: "Action", cell: (row) => [badge(...BADGES[effect(row)]), conditionsOf(row), auditBadge(row, new Set(row.audited))], sort: effect },
      { title: "Calls/s", cell: (row) => figure(row.callsGap, row.calls || undefined, rate), sort: (row) => row.calls, end: true },
      { title: "Details", cell: (row) => [row.Description, row.Permissions && h("p", { class: "faint" }, row.Permissions.slice(0, 3).map((one) => `${one.Action} ${summary(one)}`).join(" · "), row.Permissions.length > 3 && ` · and ${row.Permissions.length - 3} more`)], wide: true },
    ],
    key: (row) => row.ID,
    text: (row) => `${pairOf(row)} ${row.Description} ${(row.Permissions ?? []).map(summary).join(" ")}`,
    open: (row) => () => add(state.intentions.find((one) => one.ID === row.ID) ?? row),
    filters: [["Allow", (row) => effect(row) === "allow"], ["Deny", (row) => effect(row) === "deny"], ["By request", (row) => effect(row) === "requests"]],
    empty: emptyState,
  });

  const input = h("input", { type: "search", placeholder: "Search services", "aria-label": "Search services", dir: "auto", spellcheck: "false", autocomplete: "off", data: { search: "" }, oninput: () => draw() });
  const matrixView = matrix((from, to) =>
    add(state.intentions.find((row) => !ofInstance(row) && PAIR(sourceOf(callerOf(row)), row.DestinationName) === PAIR(sourceOf(from), to)) ?? { SourceName: sourceOf(from), DestinationName: to }),
    verdictsFor,
  );
  const nothing = h("div", {});
  const legend = h(
    "ul",
    { class: "legend", "aria-label": "Legend" },
    [["own allow", "check", "Allowed"], ["own deny", "cross", "Denied"], ["own requests", "configuration", "By request or instance"], ["seen deny refused", "warning", "Denied: no intention"]].map(([style, iconName, text]) =>
      h("li", {}, h("span", { class: `sample ${style}` }, icon(iconName)), text),
    ),
  );
  const matrixSection = h("section", { class: "list" }, h("div", { class: "bar" }, h("div", { class: "search" }, icon("search"), input), legend), matrixView.element, nothing);

  const selection = destination && h("p", {}, "The intentions that apply to calls to ", h("bdi", {}, shownName(destination)), ". ", h("a", { class: "link", href: "/ui/intentions?q=" }, "Show all"));
  const listSection = h("div", { class: "list" }, selection, list.element);
  const modes = [["Matrix", matrixSection], ["List", listSection]];
  let mode = localStorage.getItem("lictor-intentions") === "1" || destination || location.search.includes("q=") ? 1 : 0;
  const tabs = modes.map(([name], n) => h("button", { type: "button", onclick: () => choose(n, true) }, name));
  const choose = (n, persist) => {
    mode = n;
    if (persist) localStorage.setItem("lictor-intentions", String(n));
    tabs.forEach((tab, m) => tab.setAttribute("aria-pressed", String(m === n)));
    modes.forEach(([, element], m) => (element.hidden = m !== n));
    draw();
  };
  page.title(
    "Intentions",
    h("div", { class: "choice", role: "group", "aria-label": "Shown as" }, tabs),
    create,
  );
  page.root.append(matrixSection, listSection, trafficNote);

  function emptyState() {
    return empty(state.gap, destination && mode ? "No intention applies" : "No intentions yet", DEFAULTS[state.byDefault] ?? "Create an intention to allow or deny calls between two services.");
  }

  const isSelected = (row) => !destination || [ANY, destination.toLowerCase()].includes(servicesOf(row)[1].toLowerCase());

  function withRates(intentions) {
    const active = (state.traffic?.Pairs ?? []).filter((one) => one.CallsPerSecond || one.RefusalsPerSecond);
    const verdicts = verdictsFor(active.map((one) => [one.Source, one.Destination]), intentions);
    const pairs = Map.groupBy(active, (one) => verdicts.get(PAIR(one.Source, one.Destination))?.decided?.ID);
    const audited = [...auditedServices(state.traffic)];
    const rateOf = (row) => (pairs.get(row.ID) ?? []).reduce((sum, one) => sum + one.CallsPerSecond + one.RefusalsPerSecond, 0);
    const isDecided = active.every((one) => verdicts.has(PAIR(one.Source, one.Destination)));
    const callsGap = trafficGap ?? (isDecided ? silenceOf(state.traffic, state.traffic.Sidecars.map((one) => one.Node)) : UNDECIDED);
    return intentions.filter(isSelected).map((row) => ({ ...row, calls: rateOf(row), callsGap, audited }));
  }

  function draw() {
    if (!state.intentions) return;
    if (mode) list.update(withRates(state.intentions), state.gap);
    else {
      const found = matrixView.update(state, input.value.toLowerCase().split(/\s+/).filter(Boolean));
      patch(nothing, !found && (input.value && !state.gap ? h("p", { class: "nothing" }, "Nothing matches.") : emptyState()));
      legend.hidden = !found;
    }
    live.forEach((one) => one());
  }
  choose(mode);

  onStatus(({ DefaultIntentionPolicy }) => {
    if (state.byDefault === DefaultIntentionPolicy) return;
    state.byDefault = DefaultIntentionPolicy;
    draw();
  }, page.signal);
  get("/v1/catalog/services", { signal: page.signal, quiet: true })
    .then((names) => (state.names = Object.keys(names)))
    .catch(() => {});
  await Promise.all([
    page.follow("/v1/connect/intentions", (rows, gap) => {
      state.intentions = rows;
      state.gap = gap;
      create.disabled = false;
      draw();
    }),
    followTraffic(page, (traffic, gap) => {
      state.traffic = traffic && gap?.isFailure ? { ...traffic, Pairs: [] } : traffic; // old rates would look current
      trafficGap = gap;
      patch(trafficNote, gap?.isFailure || !traffic ? `The calls and audit mode are not shown. ${gap.text}` : null);
      draw();
    }),
  ]);
}
