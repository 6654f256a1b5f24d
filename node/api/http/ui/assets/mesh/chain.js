// Draws a service's compiled discovery chain, from its routes to its targets.
import { h, s } from "../dom.js";
import { fit } from "./fit.js";
import { HEIGHT, WIDTH } from "./layout.js";
import { line } from "./line.js";

const MARGIN = 12;
const [STEP_X, STEP_Y] = [WIDTH + 112, HEIGHT + 22];
const FAILOVER_WIDTH = 130;

/** Return a chain's cards and lines: the service, each of its routes, and the targets. Pure. */
export function parts(chain) {
  const nodes = [{ id: "0", column: 0, title: chain.ServiceName, more: `${chain.Protocol} calls` }];
  const edges = [];
  const seen = new Set();

  function target(id) {
    const { Service, ServiceSubset, Subset, Datacenter } = chain.Targets[id];
    const more = Subset?.Filter ? shortenFilter(Subset.Filter) : "all instances";
    if (!seen.has(id)) nodes.push({ id: `t${id}`, column: 2, title: ServiceSubset ? `${Service} · ${ServiceSubset}` : Service, more, full: `${Service} in ${Datacenter}: ${more}` });
    seen.add(id);
    return `t${id}`;
  }

  function addEdges(from, key, label = "") {
    const node = chain.Nodes[key];
    if (node.Type === "splitter") {
      for (const split of node.Splits) addEdges(from, split.NextNode, [label, `${Number(split.Weight.toFixed(2))} %`].filter(Boolean).join(", "));
    } else if (node.Type === "router") {
      for (const [n, route] of node.Routes.entries()) {
        const id = `r${n}`;
        const matched = describeMatch(route.Definition?.Match?.HTTP);
        nodes.push({ id, column: 1, title: matched[0], more: [...matched.slice(1), ...describeChanges(route.Definition?.Destination)].join(", ") });
        edges.push({ from, to: id, label: node.Routes.length > 1 ? `${n + 1}.` : "" });
        addEdges(id, route.NextNode);
      }
    } else {
      edges.push({ from, to: target(node.Resolver.Target), label });
      for (const [n, other] of (node.Resolver.Failover?.Targets ?? []).entries()) {
        const failover = { from: `t${node.Resolver.Target}`, to: target(other), label: n ? `failover ${n + 1}` : "failover", failover: true };
        if (!edges.some((one) => one.from === failover.from && one.to === failover.to)) edges.push(failover);
      }
    }
  }
  addEdges("0", chain.StartNode);
  return { nodes, edges };
}

/** Return each card's position: routes in order, and targets next to the routes that point to them. Pure. */
function position(nodes, edges) {
  const height = new Map();
  const [routes, targets] = [1, 2].map((column) => nodes.filter((one) => one.column === column));
  routes.forEach((one, n) => height.set(one.id, n * STEP_Y));
  const preferred = new Map(
    targets.map(({ id }) => {
      const from = edges.filter((edge) => edge.to === id && height.has(edge.from)).map((edge) => height.get(edge.from));
      return [id, from.length ? from.reduce((sum, one) => sum + one) / from.length : Infinity];
    }),
  );
  let next = 0;
  for (const { id } of [...targets].sort((a, b) => (preferred.get(a.id) === preferred.get(b.id) ? 0 : preferred.get(a.id) - preferred.get(b.id)))) {
    height.set(id, Math.max(next, Number.isFinite(preferred.get(id)) ? preferred.get(id) : 0));
    next = height.get(id) + STEP_Y;
  }
  const firstHops = edges.filter((edge) => edge.from === "0").map((edge) => height.get(edge.to));
  height.set("0", (Math.min(...firstHops) + Math.max(...firstHops)) / 2);
  return new Map(
    nodes.map(({ id, column }) => {
      const at = column === 2 && !routes.length ? 1 : column;
      return [id, { column: at, x: WIDTH / 2 + at * STEP_X, y: height.get(id) }];
    }),
  );
}

/** Return a subset's filter without the common prefixes and quotes. */
const shortenFilter = (filter) => filter.replaceAll(/Service\.(Meta\.)?/g, "").replaceAll(/[`"]/g, "");

/** Describe a route's match conditions. */
function describeMatch(http) {
  if (!http || JSON.stringify(http) === '{"PathPrefix":"/"}') return ["Everything else"];
  const phrases = [];
  if (http.PathExact) phrases.push(http.PathExact);
  if (http.PathPrefix) phrases.push(`${http.PathPrefix}…`);
  if (http.PathRegex) phrases.push(`path matches ${http.PathRegex}`);
  if (http.Methods?.length) phrases.push(http.Methods.join(" or "));
  for (const one of http.Header ?? []) {
    const [operator, value] = ["Exact", "Prefix", "Suffix", "Regex", "Contains"].map((name) => [name, one[name]]).find(([, text]) => text) ?? [];
    const test = operator === "Exact" ? ` is ${value}` : operator ? ` ${operator.toLowerCase()} ${value}` : " is present";
    phrases.push(`${one.Name}${one.Invert ? " not" : ""}${test}`);
  }
  for (const one of http.QueryParam ?? []) phrases.push(`?${one.Name}${one.Exact ? `=${one.Exact}` : one.Regex ? `~${one.Regex}` : ""}`);
  return phrases.length ? phrases : ["Every request"];
}

function describeChanges(destination) {
  const phrases = [];
  if (destination?.PrefixRewrite) phrases.push(`as ${destination.PrefixRewrite}`);
  if (destination?.NumRetries) phrases.push(`${destination.NumRetries} retries`);
  if (destination?.RequestTimeout) phrases.push(`within ${destination.RequestTimeout}`);
  return phrases;
}

/** Return the picture of a chain. */
export function chainPicture(chain) {
  const { nodes, edges } = parts(chain);
  const positions = position(nodes, edges);
  const drawn = edges.map((edge) => {
    const { d, end, middle } = line(positions.get(edge.from), positions.get(edge.to), []);
    const [x, y, direction] = end;
    return s(
      "g",
      { class: `edge ${edge.failover ? "spare" : "live"}` },
      s("path", { class: "line", d }),
      s("path", { class: "tip", d: `M${x - 7 * direction} ${y - 4.5}L${x} ${y}L${x - 7 * direction} ${y + 4.5}` }),
      s("text", { class: "rate", "text-anchor": "middle", x: middle[0], y: middle[1] + 4 }, edge.label),
    );
  });
  const cards = nodes.map((node) => {
    const { x, y } = positions.get(node.id);
    return s(
      "g",
      { class: "node plain", transform: `translate(${x} ${y})` },
      s("title", {}, node.full ?? [node.title, node.more].filter(Boolean).join(": ")),
      s("rect", { class: "box", x: -WIDTH / 2, y: -HEIGHT / 2, width: WIDTH, height: HEIGHT, rx: 12 }),
      s("text", { class: "name", x: -WIDTH / 2 + 14, y: node.more ? -3 : 5 }, fit(node.title, WIDTH - 28)),
      s("text", { class: "more", x: -WIDTH / 2 + 14, y: 17 }, fit(node.more, (WIDTH - 28) * 1.15)),
    );
  });
  const all = [...positions.values()];
  const [left, right] = [-MARGIN, Math.max(...all.map(({ x }) => x)) + WIDTH / 2 + (edges.some((edge) => edge.failover) ? FAILOVER_WIDTH : MARGIN)];
  const [top, bottom] = [Math.min(...all.map(({ y }) => y)) - HEIGHT / 2 - MARGIN, Math.max(...all.map(({ y }) => y)) + HEIGHT / 2 + MARGIN];
  const ariaLabel = edges.map((edge) => {
    const name = (id) => nodes.find((node) => node.id === id).title;
    return `${name(edge.from)} routes to ${name(edge.to)}${edge.label ? ` (${edge.label})` : ""}`;
  });
  const size = { viewBox: `${left} ${top} ${right - left} ${bottom - top}`, width: right - left, height: bottom - top };
  return h("div", { class: "chain", tabindex: "0", role: "group", "aria-label": "Discovery chain" }, s("svg", { role: "img", "aria-label": ariaLabel.join("; "), ...size }, drawn, cards));
}
