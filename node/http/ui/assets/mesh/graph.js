// Draws the service graph. Services are cards, and calls are left-to-right lines whose width shows their volume.
// On a phone, the lines run from top to bottom if that fits better.
//
// Elements are reused between updates, so focus, hover and line animations are preserved. The graph is a single tab
// stop: the arrow keys move between cards, and Enter selects one.
import { fill, h, s, set } from "../dom.js";
import { icon } from "../parts/icon.js";
import { rate } from "../parts/format.js";
import { EXTERNAL, isGateway, KIND_NAMES } from "../parts/kinds.js";
import { fit } from "./fit.js";
import { arrange, LARGE, NARROW, NARROW_VERTICAL, SMALL } from "./layout.js";
import { line } from "./line.js";
import { isGroup } from "./compose.js";

const PHONE = matchMedia("(max-width: 46rem)");
const TRANSPOSE = "matrix(0 1 1 0 0 0)";
const [LABEL_WIDTH, LABEL_HEIGHT] = [54, 13];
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
  const cards = s("g", { onkeydown: move });
  const picture = s("svg", { role: "group", "aria-label": "Services and their calls", onclick: picked, onpointerover: point }, lines, cards);
  const scroller = h("div", { class: "ground", onpointerdown: drag }, picture);
  const button = (label, text, act) => h("button", { class: "button small", type: "button", "aria-label": label, title: label, onclick: act }, text);
  const tools = h(
    "div",
    { class: "zoom", role: "group", "aria-label": "Zoom" },
    button("Zoom out", "−", () => zoom(scale / STEP)),
    button("Fit", icon("focus"), () => ((own = false), adapt())),
    button("Zoom in", "+", () => zoom(scale * STEP)),
  );
  const element = h("div", { class: "graph" }, scroller, tools);
  let card = LARGE;
  let places = null;
  let size = { left: 0, top: 0, width: 0, height: 0 };
  let latest = null;
  /** On a phone: the nodes and edges for which the orientation was chosen. */
  let orientedFor = "";
  let scale = 1;
  let own = false;
  let dragged = false;
  let seen = "";
  new ResizeObserver(() => adapt()).observe(scroller);
  PHONE.addEventListener("change", () => latest && update(...latest), { signal });

  function adapt() {
    // Measure the outer container, so that the graph keeps its scale when the details panel opens next to it.
    const room = element.closest("[data-room]")?.clientWidth;
    if (!own && room) scale = Math.min(1, Math.max(card.narrow ? ZOOM_MIN : FIT_MIN, (room - 3) / size.width));
    measure();
  }

  function zoom(next) {
    own = true;
    const [x, y] = [scroller.scrollLeft + scroller.clientWidth / 2, scroller.scrollTop + scroller.clientHeight / 2];
    const grown = Math.min(ZOOM_MAX, Math.max(ZOOM_MIN, next)) / scale;
    scale *= grown;
    measure();
    scroller.scrollTo(x * grown - scroller.clientWidth / 2, y * grown - scroller.clientHeight / 2);
  }

  function measure() {
    const { left, top, width, height } = size;
    set(picture, { viewBox: `${left} ${top} ${width} ${height}`, width: width * scale, height: height * scale });
  }

  /** Return the centre of a card on the screen. */
  function centre(id) {
    const { x, y } = places.get(id);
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
  function update(next, marked) {
    const { nodes: wanted, edges: links, all } = next;
    const names = wanted.map((node) => node.id);
    const ends = all.map((edge) => [edge.from, edge.to]);
    latest = [next, marked];
    resize(chooseCard(names, ends));
    const made = arrange(names, ends, places, card);
    places = made.places;
    if (JSON.stringify(size) !== JSON.stringify(bounds(made, card))) {
      size = bounds(made, card);
      adapt();
    }
    const labelled = card === LARGE ? readable(links, made.lines) : new Set();
    const ill = [...wanted, ...links].some((one) => ["bad", "warn"].includes(one.tone));
    picture.setAttribute("class", `${card === SMALL ? "dense" : ""} ${card.narrow ? "narrow" : ""} ${ill ? "ill" : ""}`);
    keep(edges, links, lines, draftEdge, (held, edge) => drawEdge(held, edge, made.lines.get(edge.id) ?? [], labelled.has(edge.id)));
    keep(nodes, wanted, cards, draftNode, drawNode);
    const current = nodes.get(marked.selected) ?? nodes.get(cards.querySelector('[tabindex="0"]')?.dataset.id) ?? nodes.get(names[0]);
    for (const held of nodes.values()) set(held.element, { tabindex: held === current ? 0 : -1 });
    mark(next, marked);
    if (marked.selected && marked.selected !== seen) requestAnimationFrame(() => bringToView(marked.selected));
    seen = marked.selected;
  }

  /** Switch the card size, and redraw everything. */
  function resize(next) {
    if (next === card) return;
    card = next;
    places = null;
    set(lines, { transform: card.vertical ? TRANSPOSE : null });
    fill(lines);
    fill(cards);
    nodes.clear();
    edges.clear();
  }

  /** Show the labels on the lines of the hovered card. */
  function point({ target }) {
    const id = target.closest(".node")?.dataset.id;
    for (const { element, from, to } of edges.values()) element.classList.toggle("named", id === from || id === to);
  }

  function bringToView(id) {
    const ends = id.split("\n").filter((one) => places.has(one)).map(centre);
    if (!ends.length) return;
    const middle = ends.reduce((sum, end) => sum + end.x / ends.length, 0);
    const left = (middle - size.left) * scale - scroller.clientWidth / 2;
    const hidden = ends.some(({ x }) => {
      const at = (x - size.left) * scale - scroller.scrollLeft;
      return at < (cardSize(card).width / 2) * scale || at > scroller.clientWidth - (cardSize(card).width / 2) * scale;
    });
    if (hidden) scroller.scrollTo({ left });
  }

  function keep(held, wanted, parent, draft, draw) {
    const ids = new Set(wanted.map((one) => one.id));
    for (const [id, one] of held) {
      if (ids.has(id)) continue;
      one.element.remove();
      held.delete(id);
    }
    for (const one of wanted) {
      if (!held.has(one.id)) {
        held.set(one.id, draft(one));
        parent.append(held.get(one.id).element);
      }
      draw(held.get(one.id), one);
    }
  }

  /** Highlight the selection or the search results, and dim the rest. */
  function mark({ nodes: all, edges: links }, { selected: asked, found }) {
    const selected = nodes.has(asked) || edges.has(asked) ? asked : ""; // a group in focus shows its members, not itself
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
    for (const held of [...nodes.values(), ...edges.values()]) held.element.classList.toggle("selected", held.element.dataset.id === selected);
    for (const held of nodes.values()) held.element.setAttribute("aria-pressed", String(held.element.dataset.id === selected));
  }

  function draftNode({ id }) {
    const { width, height } = cardSize(card);
    const small = card === SMALL;
    const [left, top] = [-width / 2, -height / 2];
    const [round, depth] = card === LARGE ? [12, 5] : [8, 3];
    const [markAt, nameAt, lineAt] = small ? [[13, 0], [24, 4.5], [0, 0]] : card.narrow ? [[12, 9], [7, -3], [21, 13]] : [[18, -7], [32, -3], [32, 17]];
    const parts = {
      full: s("title", {}),
      back: s("rect", { class: "back", x: left + depth, y: top + depth, width, height, rx: round }),
      box: s("rect", { class: "box", x: left, y: top, width, height, rx: round }),
      mark: s("path", { transform: `translate(${left + markAt[0]} ${markAt[1]})` }),
      name: s("text", { class: "name", x: left + nameAt[0], y: nameAt[1] }),
      line: s("text", { class: "more", x: left + lineAt[0], y: lineAt[1] }),
      kind: s("text", { class: "kind", x: left + (card === LARGE ? 14 : 7), y: card.vertical ? -top + 3 : top + (card === LARGE ? 4 : 2) }),
    };
    return { ...parts, element: s("g", { class: "node", role: "button", data: { id } }, Object.values(parts)) };
  }

  function drawNode(held, node) {
    const { x, y } = centre(node.id);
    const group = isGroup(node.id);
    held.element.style.transform = `translate(${x}px, ${y}px)`;
    held.element.setAttribute("aria-label", node.spoken);
    for (const one of ["bad", "warn"]) held.element.classList.toggle(one, node.tone === one);
    held.back.toggleAttribute("hidden", !group);
    set(held.mark, { d: MARKS[node.status] ?? MARKS.none, class: `mark ${node.status}` });
    held.element.classList.toggle("gateway", isGateway(node.kind));
    held.element.classList.toggle(EXTERNAL, node.kind === EXTERNAL);
    const { width } = cardSize(card);
    write(held.name, card === LARGE ? fit(node.title, width - 44) : fit(node.title, width - (card.narrow ? 12 : 32), 12.5));
    write(held.full, card === LARGE ? node.title : `${node.title}: ${node.line}`);
    write(held.line, card === LARGE ? node.line : card.narrow ? fit(node.shortLine, width - 24, 11) : "");
    write(held.kind, !node.kind ? "" : card.narrow ? (isGateway(node.kind) ? "Gateway" : "External") : KIND_NAMES[node.kind]);
  }

  /** Return the edges whose labels do not overlap a busier edge's label. The others show theirs on hover. */
  function readable(links, lines) {
    const taken = [];
    const rank = ({ figures }) => (figures.refused ? Infinity : figures.calls);
    const free = (edge) => {
      const [x, y] = line(places.get(edge.from), places.get(edge.to), lines.get(edge.id) ?? [], card).middle;
      if (taken.some((one) => Math.abs(one[0] - x) < LABEL_WIDTH && Math.abs(one[1] - y) < LABEL_HEIGHT)) return false;
      taken.push([x, y]);
      return true;
    };
    return new Set([...links].sort((a, b) => (rank(a) === rank(b) ? 0 : rank(b) - rank(a))).filter(free).map((edge) => edge.id));
  }

  function draftEdge({ id, from, to }) {
    const parts = {
      line: s("path", { class: "line" }),
      flow: s("path", { class: "flow" }),
      tip: s("path", { class: "tip" }),
      label: s("text", { class: "rate", "text-anchor": "middle" }),
      reach: s("path", { class: "reach" }),
    };
    return { ...parts, from, to, element: s("g", { class: "edge", "aria-hidden": "true", data: { id } }, Object.values(parts)) };
  }

  function drawEdge(held, edge, lanes, labelled) {
    const { d, end, middle } = line(places.get(edge.from), places.get(edge.to), lanes, card);
    for (const one of [held.line, held.flow, held.reach]) set(one, { d });
    const { tone, figures } = edge;
    if (["bad", "warn"].includes(tone) && held.tone !== tone) lines.append(held.element); // on top of the healthy lines
    held.tone = tone;
    const named = held.element.classList.contains("named") ? " named" : "";
    held.element.setAttribute("class", `edge ${tone}${figures.refused ? " refused" : ""}${labelled ? "" : " crowded"}${named}`);
    held.line.style.setProperty("--width", `${(1.3 + Math.min(4, Math.log10(1 + figures.calls) * 1.3)).toFixed(1)}px`);
    held.flow.style.setProperty("--pace", `${figures.calls > 100 ? 0.7 : figures.calls > 5 ? 1.2 : 2.2}s`);
    const [x, y, way] = end;
    set(held.tip, { d: figures.refused ? `M${x - 7 * way} ${y - 8}v16` : `M${x - 7 * way} ${y - 4.5}L${x} ${y}L${x - 7 * way} ${y + 4.5}` });
    set(held.label, card.vertical ? { x: middle[1], y: middle[0] + 4, transform: TRANSPOSE } : { x: middle[0], y: middle[1] + 4 });
    write(held.label, figures.refused ? "rejected" : figures.calls ? `${rate(figures.calls)}/s` : "");
  }

  function picked(event) {
    if (dragged) return;
    const id = event.target.closest("[data-id]")?.dataset.id ?? "";
    select(id);
    if (nodes.has(id)) nodes.get(id).element.focus({ preventScroll: true });
  }

  function move(event) {
    const from = event.target.closest("[data-id]")?.dataset.id;
    const way = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[event.key];
    if (event.key === "Enter" || event.key === " ") select(from);
    else if (way) {
      const at = centre(from);
      const far = ({ x, y }) => {
        const [dx, dy] = [x - at.x, y - at.y];
        const ahead = dx * way[0] + dy * way[1];
        return ahead > 1 ? ahead + 3 * Math.abs(dx * way[1] + dy * way[0]) : Infinity;
      };
      const next = [...nodes.keys()].reduce((best, id) => (far(centre(id)) < far(centre(best)) ? id : best), from);
      if (next === from) return event.preventDefault();
      for (const held of nodes.values()) set(held.element, { tabindex: held === nodes.get(next) ? 0 : -1 });
      nodes.get(next).element.focus();
    } else return;
    event.preventDefault();
  }

  /** Pan with the mouse. Touch scrolling works natively. */
  function drag(event) {
    dragged = false;
    if (event.pointerType !== "mouse" || event.button || event.target.closest("[data-id]")) return;
    const [x, y, left, top] = [event.clientX, event.clientY, scroller.scrollLeft, scroller.scrollTop];
    const pull = (now) => {
      dragged ||= Math.hypot(now.clientX - x, now.clientY - y) > 4;
      scroller.scrollTo(left + x - now.clientX, top + y - now.clientY);
    };
    const drop = () => removeEventListener("pointermove", pull);
    addEventListener("pointermove", pull);
    addEventListener("pointerup", drop, { once: true });
  }

  return {
    element,
    update,
    /** Recompute the layout at the next update. */
    forget() {
      places = null;
      own = false;
    },
  };
}

function write(element, text) {
  if (element.textContent !== text) fill(element, text);
}
