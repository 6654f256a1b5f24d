// Draws the service graph. Services are cards, and calls are left-to-right lines whose width shows their volume.
// On a phone, the lines run from top to bottom if that fits better.
//
// Elements are reused between updates, so focus, hover and line animations are preserved. The graph is a single tab
// stop: the arrow keys move between cards, and Enter selects one.
import { fill, h, patch, s, set } from "../dom.js";
import { shownName } from "../parts/accounts.js";
import { asKnown } from "../parts/badge.js";
import { markOf } from "../parts/figure.js";
import { icon } from "../parts/icon.js";
import { share } from "../parts/format.js";
import { EXTERNAL, isGateway, KIND_NAMES } from "../parts/kinds.js";
import { errorStatus, loadParts, shortMs } from "./figures.js";
import { fit } from "./fit.js";
import { arrange, LARGE, NARROW, NARROW_VERTICAL, SMALL } from "./layout.js";
import { endOffsets, line } from "./line.js";
import { isGroup } from "./compose.js";

const PHONE = matchMedia("(max-width: 46rem)");
const TRANSPOSE = "matrix(0 1 1 0 0 0)";
const [LABEL_WIDTH, LABEL_LINE_HEIGHT] = [96, 13];
/** Cards become small when their number exceeds the second value, and large again when it falls to the first. */
const SMALL_FROM = [20, 26];
const ZOOM_MIN = 0.15;
const ZOOM_MAX = 1.6;
const FIT_MIN = 0.62;
const STEP = 1.25;
const MARKS = {
  passing: "M-4 0a4 4 0 1 0 8 0a4 4 0 1 0 -8 0",
  warning: "M0 -5L5 4H-5z",
  critical: "M-4 -4L4 4M4 -4L-4 4",
  none: "M-4 0H4",
};

const margin = (card) => (card.narrow ? 12 : 28);
const cardSize = ({ width, height, vertical }) => (vertical ? { width: height, height: width } : { width, height });

/** Return the lines of an edge's label: its rate, p99 latency and error rate. */
function labelOf({ figures, gap }, card) {
  if (gap?.isFailure) return [];
  const { blocked, calls, connections, p99, failureShare } = figures;
  if (blocked || !(calls || connections)) return blocked ? ["rejected"] : [];
  const volume = [...loadParts(figures), p99 > 0 && shortMs(p99)].filter(Boolean);
  const errors = failureShare ? [share(failureShare), "errors"] : [];
  return (card === LARGE && !figures.bytes ? [volume.join(", "), errors.join(" ")] : [...volume, ...errors]).concat(markOf(gap)).filter(Boolean);
}

/** Return a layout's bounds on the screen, including the margin. */
function bounds({ width, top, bottom }, card) {
  const [along, across] = [[0, width], [top, bottom - top]].map(([start, length]) => [start - margin(card), length + 2 * margin(card)]);
  const [[left, fullWidth], [upper, fullHeight]] = card.vertical ? [across, along] : [along, across];
  return { left, top: upper, width: fullWidth, height: fullHeight };
}

/** Return a graph. `select` is called with the ID of a node or edge, or "" for the background. */
export function graph({ select, signal }) {
  const nodes = new Map();
  const edges = new Map();
  const lines = s("g", {});
  const cards = s("g", { onkeydown: onKeyDown });
  const svg = s("svg", { role: "group", "aria-label": "Services and their calls", onclick: onClick, onpointerover: highlightHovered }, lines, cards);
  const scroller = h("div", { class: "ground", onpointerdown: drag }, svg);
  const button = (label, text, onclick) => h("button", { class: "button small", type: "button", "aria-label": label, title: label, onclick }, text);
  const tools = h(
    "div",
    { class: "zoom", role: "group", "aria-label": "Zoom" },
    button("Zoom out", "−", () => zoom(scale / STEP)),
    button("Fit", icon("focus"), () => ((zoomedByUser = false), fitToWidth())),
    button("Zoom in", "+", () => zoom(scale * STEP)),
  );
  const element = h("div", { class: "graph" }, scroller, tools);
  let card = LARGE;
  let positions = null;
  let size = { left: 0, top: 0, width: 0, height: 0 };
  let latest = null;
  /** On a phone: the nodes and edges for which the orientation was chosen. */
  let orientedFor = "";
  let scale = 1;
  let zoomedByUser = false;
  let dragged = false;
  let lastSelected = "";
  new ResizeObserver(() => fitToWidth()).observe(scroller);
  PHONE.addEventListener("change", () => latest && update(...latest), { signal });

  function fitToWidth() {
    // Measure the outer container, so that the graph keeps its scale when the details panel opens next to it.
    const availableWidth = element.closest("[data-room]")?.clientWidth;
    if (!zoomedByUser && availableWidth) scale = Math.min(1, Math.max(card.narrow ? ZOOM_MIN : FIT_MIN, (availableWidth - 3) / size.width));
    applyScale();
  }

  function zoom(next) {
    zoomedByUser = true;
    const [x, y] = [scroller.scrollLeft + scroller.clientWidth / 2, scroller.scrollTop + scroller.clientHeight / 2];
    const factor = Math.min(ZOOM_MAX, Math.max(ZOOM_MIN, next)) / scale;
    scale *= factor;
    applyScale();
    scroller.scrollTo(x * factor - scroller.clientWidth / 2, y * factor - scroller.clientHeight / 2);
  }

  function applyScale() {
    const { left, top, width, height } = size;
    set(svg, { viewBox: `${left} ${top} ${width} ${height}`, width: width * scale, height: height * scale });
  }

  /** Return the centre of a card on the screen. */
  function centre(id) {
    const { x, y } = positions.get(id);
    return card.vertical ? { x: y, y: x } : { x, y };
  }

  function chooseCard(names, links) {
    if (!PHONE.matches) return names.length > SMALL_FROM[card === SMALL ? 0 : 1] ? SMALL : LARGE;
    const shape = JSON.stringify([names, links]);
    if (card.narrow && shape === orientedFor) return card;
    orientedFor = shape;
    const [horizontal, vertical] = [NARROW, NARROW_VERTICAL].map((one) => bounds(arrange(names, links, null, one), one).width);
    return horizontal <= Math.max(vertical, scroller.clientWidth) ? NARROW : NARROW_VERTICAL;
  }

  /** Draw these nodes and edges. `all` also includes the hidden edges, which still affect the layout. */
  function update(next, highlights) {
    const { nodes: items, edges: links, all } = next;
    const names = items.map((node) => node.id);
    const ends = all.map((edge) => [edge.from, edge.to]);
    latest = [next, highlights];
    setCardSize(chooseCard(names, ends));
    const layout = arrange(names, ends, positions, card);
    positions = layout.positions;
    if (JSON.stringify(size) !== JSON.stringify(bounds(layout, card))) {
      size = bounds(layout, card);
      fitToWidth();
    }
    const offsets = endOffsets(links, positions, layout.lines, card);
    const paths = new Map(links.map(({ id, from, to }) => [id, line(positions.get(from), positions.get(to), layout.lines.get(id) ?? [], card, offsets.get(id))]));
    const labelled = edgesWithLabels(card === LARGE ? links : links.filter(({ figures }) => errorStatus(figures) && !card.narrow), paths);
    const hasProblems = [...items, ...links].some((one) => ["bad", "warn"].includes(one.tone));
    svg.setAttribute("class", `${card === SMALL ? "dense" : ""} ${card.narrow ? "narrow" : ""} ${hasProblems ? "has-problems" : ""}`);
    reconcile(edges, links, lines, createEdge, (item, edge) => drawEdge(item, edge, paths.get(edge.id), labelled.has(edge.id)));
    reconcile(nodes, items, cards, createNode, drawNode);
    const current = nodes.get(highlights.selected) ?? nodes.get(cards.querySelector('[tabindex="0"]')?.dataset.id) ?? nodes.get(names[0]);
    for (const item of nodes.values()) set(item.element, { tabindex: item === current ? 0 : -1 });
    highlight(next, highlights);
    if (highlights.selected && highlights.selected !== lastSelected) requestAnimationFrame(() => scrollIntoView(highlights.selected));
    lastSelected = highlights.selected;
  }

  /** Switch the card size, and redraw everything. */
  function setCardSize(next) {
    if (next === card) return;
    card = next;
    positions = null;
    set(lines, { transform: card.vertical ? TRANSPOSE : null });
    fill(lines);
    fill(cards);
    nodes.clear();
    edges.clear();
  }

  /** Show the labels on the lines of the hovered card. */
  function highlightHovered({ target }) {
    const id = target.closest(".node")?.dataset.id;
    for (const { element, from, to } of edges.values()) element.classList.toggle("named", id === from || id === to);
  }

  function scrollIntoView(id) {
    const ends = id.split("\n").filter((one) => positions.has(one)).map(centre);
    if (!ends.length) return;
    const middle = ends.reduce((sum, end) => sum + end.x / ends.length, 0);
    const left = (middle - size.left) * scale - scroller.clientWidth / 2;
    const hidden = ends.some(({ x }) => {
      const at = (x - size.left) * scale - scroller.scrollLeft;
      return at < (cardSize(card).width / 2) * scale || at > scroller.clientWidth - (cardSize(card).width / 2) * scale;
    });
    if (hidden) scroller.scrollTo({ left });
  }

  function reconcile(item, items, parent, create, draw) {
    const ids = new Set(items.map((one) => one.id));
    for (const [id, one] of item) {
      if (ids.has(id)) continue;
      one.element.remove();
      item.delete(id);
    }
    for (const one of items) {
      if (!item.has(one.id)) {
        item.set(one.id, create(one));
        parent.append(item.get(one.id).element);
      }
      draw(item.get(one.id), one);
    }
  }

  /** Highlight the selection or the search results, and dim the rest. */
  function highlight({ nodes: all, edges: links }, { selected: requested, found }) {
    const selected = nodes.has(requested) || edges.has(requested) ? requested : ""; // a group in focus shows its members, not itself
    const near = new Set(selected ? [selected] : found);
    if (selected) {
      for (const edge of links) {
        if (![edge.id, edge.from, edge.to].includes(selected)) continue;
        for (const id of [edge.id, edge.from, edge.to]) near.add(id);
      }
    }
    const dim = Boolean(selected || found);
    for (const { id } of all) nodes.get(id).element.classList.toggle("dim", dim && !near.has(id));
    for (const { id, from, to } of links) {
      edges.get(id).element.classList.toggle("dim", dim && !near.has(id) && !(found && near.has(from) && near.has(to)));
    }
    for (const item of [...nodes.values(), ...edges.values()]) item.element.classList.toggle("selected", item.element.dataset.id === selected);
    for (const item of nodes.values()) item.element.setAttribute("aria-pressed", String(item.element.dataset.id === selected));
  }

  function createNode({ id }) {
    const { width, height } = cardSize(card);
    const small = card === SMALL;
    const [left, top] = [-width / 2, -height / 2];
    const [radius, depth] = card === LARGE ? [12, 5] : [8, 3];
    const [markAt, nameAt, lineAt] = small ? [[13, 0], [24, 4.5], [0, 0]] : card.narrow ? [[12, 9], [7, -3], [21, 13]] : [[18, -7], [32, -3], [32, 17]];
    const parts = {
      full: s("title", {}),
      back: s("rect", { class: "back", x: left + depth, y: top + depth, width, height, rx: radius }),
      box: s("rect", { class: "box", x: left, y: top, width, height, rx: radius }),
      mark: s("path", { transform: `translate(${left + markAt[0]} ${markAt[1]})` }),
      name: s("text", { class: "name", x: left + nameAt[0], y: nameAt[1] }),
      line: s("text", { class: "more", x: left + lineAt[0], y: lineAt[1] }),
      kind: s("text", { class: "kind", x: left + (card === LARGE ? 14 : 7), y: card.vertical ? -top + 3 : top + (card === LARGE ? 4 : 2) }),
    };
    return { ...parts, element: s("g", { class: "node", role: "button", data: { id } }, Object.values(parts)) };
  }

  function drawNode(item, node) {
    const { x, y } = centre(node.id);
    const group = isGroup(node.id);
    const status = asKnown(node.status, node.statusGap);
    item.element.style.transform = `translate(${x}px, ${y}px)`;
    for (const one of ["bad", "warn"]) item.element.classList.toggle(one, node.tone === one);
    item.back.toggleAttribute("hidden", !group);
    set(item.mark, { d: MARKS[status] ?? MARKS.none, class: `mark ${status in MARKS ? status : "none"}` });
    item.element.classList.toggle("gateway", isGateway(node.kind));
    item.element.classList.toggle(EXTERNAL, node.kind === EXTERNAL);
    const { width } = cardSize(card);
    const title = shownName(node.title);
    setText(item.name, card === LARGE ? fit(title, width - 44) : fit(title, width - (card.narrow ? 12 : 32), 12.5));
    // This is both the tooltip and the name for screen readers.
    setText(item.full, `${title}, ${node.summary}${card === LARGE ? "" : ` (${node.line})`}`);
    setText(item.line, card === LARGE ? node.line : card.narrow ? fit(node.shortLine, width - 24, 11) : "");
    setText(item.kind, !node.kind ? "" : card.narrow ? (isGateway(node.kind) ? "Gateway" : "External") : KIND_NAMES[node.kind]);
  }

  /** Return the edges whose labels do not overlap that of a worse or busier edge. The others show theirs on hover. */
  function edgesWithLabels(links, paths) {
    const occupied = [];
    const severity = (edge) => ["warn", "bad"].indexOf(edge.tone);
    const reserveLabel = (edge) => {
      const [x, y] = paths.get(edge.id).middle;
      const height = labelOf(edge, card).length * LABEL_LINE_HEIGHT;
      if (occupied.some((one) => Math.abs(one.x - x) < LABEL_WIDTH && Math.abs(one.y - y) < (one.height + height) / 2)) return false;
      occupied.push({ x, y, height });
      return true;
    };
    return new Set([...links].sort((a, b) => severity(b) - severity(a) || b.figures.calls - a.figures.calls).filter(reserveLabel).map((edge) => edge.id));
  }

  function createEdge({ id, from, to }) {
    const parts = {
      line: s("path", { class: "line" }),
      flow: s("path", { class: "flow" }),
      tip: s("path", { class: "tip" }),
      label: s("text", { class: "rate", "text-anchor": "middle" }),
      reach: s("path", { class: "reach" }),
    };
    return { ...parts, from, to, element: s("g", { class: "edge", "aria-hidden": "true", data: { id } }, Object.values(parts)) };
  }

  function drawEdge(item, edge, { d, end, middle }, labelled) {
    for (const one of [item.line, item.flow, item.reach]) set(one, { d });
    const { tone, figures } = edge;
    if (["bad", "warn"].includes(tone) && item.tone !== tone) lines.append(item.element); // on top of the healthy lines
    item.tone = tone;
    const named = item.element.classList.contains("named") ? " named" : "";
    item.element.setAttribute("class", `edge ${tone}${figures.blocked ? " refused" : ""}${labelled ? "" : " crowded"}${named}`);
    item.line.style.setProperty("--width", `${(1.3 + Math.min(4, Math.log10(1 + figures.calls) * 1.3)).toFixed(1)}px`);
    item.flow.style.setProperty("--pace", `${figures.calls > 100 ? 0.7 : figures.calls > 5 ? 1.2 : 2.2}s`);
    const [x, y, direction] = end;
    set(item.tip, { d: figures.blocked ? `M${x - 7 * direction} ${y - 5.5}v11` : `M${x - 7 * direction} ${y - 4.5}L${x} ${y}L${x - 7 * direction} ${y + 4.5}` });
    const [left, top] = card.vertical ? middle.toReversed() : middle;
    const label = labelOf(edge, card);
    set(item.label, { transform: card.vertical ? TRANSPOSE : null });
    patch(item.label, label.map((text, n) => s("tspan", { x: left, y: top + 4 + (n - (label.length - 1) / 2) * LABEL_LINE_HEIGHT }, text)));
  }

  function onClick(event) {
    if (dragged) return;
    const id = event.target.closest("[data-id]")?.dataset.id ?? "";
    select(id);
    if (nodes.has(id)) nodes.get(id).element.focus({ preventScroll: true });
  }

  function onKeyDown(event) {
    const from = event.target.closest("[data-id]")?.dataset.id;
    const direction = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[event.key];
    if (event.key === "Enter" || event.key === " ") select(from);
    else if (direction) {
      const at = centre(from);
      const distance = ({ x, y }) => {
        const [dx, dy] = [x - at.x, y - at.y];
        const ahead = dx * direction[0] + dy * direction[1];
        return ahead > 1 ? ahead + 3 * Math.abs(dx * direction[1] + dy * direction[0]) : Infinity;
      };
      const next = [...nodes.keys()].reduce((best, id) => (distance(centre(id)) < distance(centre(best)) ? id : best), from);
      if (next === from) return event.preventDefault();
      for (const item of nodes.values()) set(item.element, { tabindex: item === nodes.get(next) ? 0 : -1 });
      nodes.get(next).element.focus();
    } else return;
    event.preventDefault();
  }

  /** Pan with the mouse. Touch scrolling works natively. */
  function drag(event) {
    dragged = false;
    if (event.pointerType !== "mouse" || event.button || event.target.closest("[data-id]")) return;
    const [x, y, left, top] = [event.clientX, event.clientY, scroller.scrollLeft, scroller.scrollTop];
    const onMove = (now) => {
      dragged ||= Math.hypot(now.clientX - x, now.clientY - y) > 4;
      scroller.scrollTo(left + x - now.clientX, top + y - now.clientY);
    };
    const onRelease = () => removeEventListener("pointermove", onMove);
    addEventListener("pointermove", onMove);
    addEventListener("pointerup", onRelease, { once: true });
  }

  return {
    element,
    update,
    /** Recompute the layout at the next update. */
    resetLayout() {
      positions = null;
      zoomedByUser = false;
    },
  };
}

function setText(element, text) {
  if (element.textContent !== text) fill(element, text);
}
