// The intentions matrix: a row for each source and a column for each destination. It includes only services that
// appear in an intention or in observed calls.
import { h, patch, set } from "../dom.js";
import { shownName } from "../parts/accounts.js";
import { count, rate } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { auditedServices } from "../traffic/live.js";
import { ANY, PAIR, callerOf, effect, locate, notEnforced, ofInstance, servicesOf, withJwt } from "./rows.js";
import { describeOverride } from "./editor.js";
import { conditionsOf } from "./rule.js";

const AXIS_MAX = 50;
const ICONS = { allow: "check", deny: "cross", requests: "configuration" };
const LABELS = { allow: "allowed", deny: "denied", requests: "decided by request" };
const order = new Intl.Collator("en", { numeric: true }).compare;
const displayName = (name) => (name === ANY ? "All services" : shownName(name));
const sorted = (names) => [...names].sort((a, b) => (b === ANY) - (a === ANY) || order(a, b));

/** Say what decides a pair. `own`: the intention that names exactly this pair, if any. */
function reasonOf(own, decided, result, isPartial) {
  if (!decided && !own && isPartial) return `no visible intention: ${LABELS[result]}, unless a hidden one decides`;
  if (!decided) return own?.SourcePeer ? "denied: the service is not exported to this peer" : `no intention: ${LABELS[result]}`;
  const name = decided.ID === own?.ID ? "this intention" : `${displayName(decided.SourceName)} → ${displayName(decided.DestinationName)}`;
  return `${LABELS[result]}${conditionsOf(decided)} by ${name}`;
}

/** Return the matrix: `element`, and `update(state, words)`. `open(source, destination)` is called for a chosen cell. `verdictsFor`: see `liveVerdicts`. */
export function matrix(open, verdictsFor) {
  const body = h("tbody", { onkeydown: onKeyDown, onfocusin: ({ target }) => describeCell(target), onmouseover: ({ target }) => describeCell(target.closest?.("button")) });
  const head = h("tr", {});
  const grid = h("table", { class: "matrix", "aria-label": "Intentions by source and destination" }, h("thead", {}, head), body);
  const line = h("p", { class: "telling faint" });
  const more = h("p", { class: "hint" });
  const rest = "Select a cell to allow or deny calls from the service in its row to the service in its column.";
  const element = h("div", { class: "matrix-frame" }, h("div", { class: "scroll" }, grid), line, more);
  let cells = new Map();
  let shape = "";

  let described = null;
  let audited = new Set();

  function describeCell(cell) {
    described = cell;
    patch(line, (cell?.isConnected && cell.title) || rest);
  }

  function update({ intentions, traffic }, words) {
    audited = auditedServices(traffic);
    const local = (traffic?.Pairs ?? []).filter((one) => locate(one.Destination).service === one.Destination); // another cluster authorizes the rest
    const calls = new Map(local.filter((one) => one.Calls || one.Refusals || one.Active).map((one) => [PAIR(one.Source, one.Destination), one]));
    const own = new Map(intentions.filter((row) => !ofInstance(row)).map((row) => [PAIR(callerOf(row), row.DestinationName), row]));
    const byInstance = intentions.filter(ofInstance);
    const pairs = [...new Set([...own.keys(), ...byInstance.map((row) => PAIR(...servicesOf(row))), ...calls.keys()])].map((one) => one.split("\n"));
    const matching = pairs.filter((pair) => words.every((word) => pair.some((name) => shownName(name).toLowerCase().includes(word))));
    const sides = [0, 1].map((n) => sorted(new Set(matching.map((pair) => pair[n]))));
    const [sources, destinations] = sides.map((side) => side.slice(0, AXIS_MAX));
    grid.hidden = line.hidden = !matching.length;
    const next = JSON.stringify([sources, destinations]);
    if (next !== shape) build(sources, destinations);
    shape = next;
    const verdicts = verdictsFor(sources.flatMap((source) => destinations.map((destination) => [source, destination])), intentions);
    for (const source of sources) {
      for (const destination of destinations) {
        const key = PAIR(source, destination);
        if (verdicts.has(key)) draw(cells.get(key), source, destination, own.get(key), calls.get(key), verdicts.get(key));
        else drawUnknown(cells.get(key), source, destination);
      }
    }
    describeCell(described);
    const isTruncated = sides.some((side) => side.length > AXIS_MAX);
    patch(more, isTruncated && `${count(sides[0].length)} sources and ${count(sides[1].length)} destinations; the first ${AXIS_MAX} of each are shown. Search to see others.`);
    return matching.length;
  }

  function build(sources, destinations) {
    const first = h("th", { class: "corner" }, h("span", {}, "From ↓ to →"));
    patch(head, first, destinations.map((name) => h("th", { scope: "col", title: displayName(name) }, h("span", { dir: "auto", class: name === ANY ? "any" : null }, displayName(name)))));
    patch(
      body,
      sources.map((source) =>
        h(
          "tr",
          { data: { key: source } },
          h("th", { scope: "row", dir: "auto", title: displayName(source), class: source === ANY ? "any" : null }, h("span", {}, displayName(source))),
          destinations.map((destination) =>
            h("td", { data: { key: destination } }, h("button", { type: "button", tabindex: "-1", data: { key: PAIR(source, destination) }, onclick: () => open(source, destination) })),
          ),
        ),
      ),
    );
    cells = new Map([...body.querySelectorAll("button")].map((cell) => [cell.dataset.key, cell]));
    (body.querySelector("button:focus") ?? body.querySelector("button"))?.setAttribute("tabindex", "0");
  }

  function drawUnknown(cell, source, destination) {
    const text = `${displayName(source)} → ${displayName(destination)}: unknown`;
    cell.dataset.signature = text;
    set(cell, { class: "none", "aria-label": text, title: text });
    patch(cell);
  }

  function draw(cell, source, destination, own, calls, { overall: verdict, isAllowed, isPartial, decided, overrides: winners }) {
    const byDefault = isAllowed ? "allow" : "deny";
    const same = source === destination;
    const result = decided ? effect(decided) : byDefault;
    // Rates cover the last ten seconds, so ignore rejections for a pair that has since been allowed.
    const refused = (result !== "allow" || Boolean(decided && conditionsOf(decided))) && calls?.RefusalsPerSecond > 0;
    const live = refused ? calls.RefusalsPerSecond : (calls?.CallsPerSecond ?? 0);
    const state = own || winners.length ? `own ${verdict}` : calls || refused ? `seen ${verdict}` : decided ? `implied ${verdict}` : "none";
    const reason = reasonOf(own, decided, result, isPartial);
    const needsJwt = Boolean(decided && withJwt(decided));
    const isAudited = audited.has(destination) && !locate(source).peer && (verdict !== "allow" || needsJwt || Boolean(decided?.Ports));
    const flow = live ? `, ${rate(live)} ${refused ? "rejected attempts" : "calls"} per second` : calls ? ", calls were seen" : "";
    const exceptions = winners.map(describeOverride);
    const text = [`${displayName(source)} → ${displayName(destination)}: ${result === "deny" && verdict !== "deny" ? "allowed for some instances. Otherwise, " : ""}${reason}${flow}`, ...exceptions, isAudited && notEnforced([destination])].filter(Boolean).join(". ");
    const signature = `${state}|${text}`;
    if (cell.dataset.signature === signature) return;
    cell.dataset.signature = signature;
    set(cell, { class: `${state}${refused ? " refused" : ""}${same ? " same" : ""}`, "aria-label": text, title: text });
    const ports = own?.Ports && h("span", { class: "ports" }, own.Ports.length > 1 ? `${own.Ports.length} ports` : own.Ports[0]);
    const varies = exceptions.length > 0 && h("span", {}, "varies");
    const remark = (isAudited && state !== "none" && h("span", {}, "audit")) || (own && needsJwt && h("span", {}, "JWT"));
    patch(cell, (own || varies) && icon(ICONS[verdict]), !own && !varies && refused && icon("warning"), remark || varies || ports || (live > 0 && h("span", {}, rate(live))));
  }

  function onKeyDown(event) {
    const from = event.target.closest("td");
    const steps = { ArrowUp: [0, -1], ArrowDown: [0, 1], ArrowLeft: [-1, 0], ArrowRight: [1, 0] }[event.key];
    if (!from || !steps) return;
    event.preventDefault();
    const line = body.rows[from.parentNode.rowIndex - 1 + steps[1]];
    const next = line?.cells[from.cellIndex + steps[0]]?.querySelector("button");
    if (!next) return;
    event.target.setAttribute("tabindex", "-1");
    next.setAttribute("tabindex", "0");
    next.focus();
  }

  return { element, update };
}
