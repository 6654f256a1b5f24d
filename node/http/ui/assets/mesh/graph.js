// Draws the service graph. Services are cards, and calls are left-to-right lines whose width shows their volume.
//
// Elements are reused between updates, so focus, hover and line animations are preserved. The graph is a single tab
// stop: the arrow keys move between cards, and Enter selects one.
import { fill, h, s, set } from "../dom.js";
import { icon } from "../parts/icon.js";
import { rate } from "../parts/format.js";
import { fit } from "./fit.js";
import { arrange, LARGE, SMALL } from "./layout.js";
import { line } from "./line.js";
import { isGroup } from "./compose.js";

const MARGIN = 28;
const [LABEL_WIDTH, LABEL_HEIGHT] = [54, 13];
/** Cards become small when their number exceeds the second value, and large again when it falls to the first. */
const SMALL_FROM = [20, 26];
const ZOOM_MIN = 0.35;
const ZOOM_MAX = 1.6;
const FIT_MIN = 0.7;
const STEP = 1.25;
const MARKS = {
  passing: "M-4 0a4 4 0 1 0 8 0a4 4 0 1 0 -8 0",
  warning: "M0 -5L5 4H-5z",
  critical: "M-4 -4L4 4M4 -4L-4 4",
  none: "M-4 0H4",
};

/** Return a graph. `select` is called with the ID of a node or edge, or "" for the background. */
export function graph({ select }) {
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
  let size = { width: 0, top: 0, bottom: 0 };
  let scale = 1;
  let own = false;
  let dragged = false;
  let seen = "";
  new ResizeObserver(() => adapt()).observe(scroller);

  function adapt() {
    // Measure the outer container, so that the graph keeps its scale when the details panel opens next to it.
    const room = element.closest("[data-room]")?.clientWidth;
    if (!own && room) scale = Math.min(1, Math.max(FIT_MIN, (room - 2) / (size.width + 2 * MARGIN)));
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
    const [width, height] = [size.width + 2 * MARGIN, size.bottom - size.top + 2 * MARGIN];
    set(picture, { viewBox: `${-MARGIN} ${size.top - MARGIN} ${width} ${height}`, width: width * scale, height: height * scale });
  }

  /** Draw these nodes and edges. `all` also includes the hidden edges, which still affect the layout. */
  function update(next, marked) {
    const { nodes: wanted, edges: links, all } = next;
    const names = wanted.map((node) => node.id);
    resize(names.length > SMALL_FROM[card === SMALL ? 0 : 1] ? SMALL : LARGE);
    const made = arrange(names, all.map((edge) => [edge.from, edge.to]), places, card);
    places = made.places;
    if (JSON.stringify(size) !== JSON.stringify([made.width, made.top, made.bottom])) {
      size = { width: made.width, top: made.top, bottom: made.bottom };
      adapt();
    }
    const labelled = card === LARGE ? readable(links, made.lines) : new Set();
    const ill = [...wanted, ...links].some((one) => ["bad", "warn"].includes(one.tone));
    picture.setAttribute("class", `${card === SMALL ? "dense" : ""} ${ill ? "ill" : ""}`);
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
    const ends = id.split("\n").map((one) => places.get(one)).filter(Boolean);
    if (!ends.length) return;
    const middle = ends.reduce((sum, end) => sum + end.x / ends.length, 0);
    const left = (middle + MARGIN) * scale - scroller.clientWidth / 2;
    const hidden = ends.some(({ x }) => {
      const at = (x + MARGIN) * scale - scroller.scrollLeft;
      return at < (card.width / 2) * scale || at > scroller.clientWidth - (card.width / 2) * scale;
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
    const { width, height } = card;
    const small = card === SMALL;
    const [left, top] = [-width / 2, -height / 2];
    const [round, depth] = small ? [8, 3] : [12, 5];
    const parts = {
      full: s("title", {}),
      back: s("rect", { class: "back", x: left + depth, y: top + depth, width, height, rx: round }),
      box: s("rect", { class: "box", x: left, y: top, width, height, rx: round }),
      mark: s("path", { transform: `translate(${left + (small ? 13 : 18)} ${small ? 0 : -7})` }),
      name: s("text", { class: "name", x: left + (small ? 24 : 32), y: small ? 4.5 : -3 }),
      line: s("text", { class: "more", x: left + 32, y: 17 }),
    };
    return { ...parts, element: s("g", { class: "node", role: "button", data: { id } }, Object.values(parts)) };
  }

  function drawNode(held, node) {
    const { x, y } = places.get(node.id);
    const group = isGroup(node.id);
    held.element.style.transform = `translate(${x}px, ${y}px)`;
    held.element.setAttribute("aria-label", node.spoken);
    for (const one of ["bad", "warn"]) held.element.classList.toggle(one, node.tone === one);
    held.back.toggleAttribute("hidden", !group);
    set(held.mark, { d: MARKS[node.status] ?? MARKS.none, class: `mark ${node.status}` });
    write(held.name, card === SMALL ? fit(node.title, card.width - 32, 12.5) : fit(node.title, card.width - 44));
    write(held.full, card === SMALL ? `${node.title}: ${node.line}` : node.title);
    write(held.line, card === SMALL ? "" : node.line);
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
    set(held.label, { x: middle[0], y: middle[1] + 4 });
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
      const at = places.get(from);
      const far = ({ x, y }) => {
        const [dx, dy] = [x - at.x, y - at.y];
        const ahead = dx * way[0] + dy * way[1];
        return ahead > 1 ? ahead + 3 * Math.abs(dx * way[1] + dy * way[0]) : Infinity;
      };
      const next = [...nodes.keys()].reduce((best, id) => (far(places.get(id)) < far(places.get(best)) ? id : best), from);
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
