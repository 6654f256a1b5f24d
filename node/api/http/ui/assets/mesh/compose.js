// Decides which services the graph shows individually and which it groups. Pure.
//
// Up to `SHOWN_MAX` services are shown individually. Beyond that, services with a common prefix ("pay-api", "pay-db")
// form a group. If there are still too many, those with the fewest neighbours form one last group. A focused service
// or group is shown with only its neighbours, and its members are grouped again if there are too many.
import { locate } from "../intentions/rows.js";

export const SHOWN_MAX = 64;
/** Only this many of the busiest lines are drawn, plus all lines of the selection. */
export const LINES_MAX = 160;
const GROUP_PREFIX = "group:";
const SEPARATOR = /[-_.:/]/;
const WORDS_MAX = 6;

/** Return the edges to draw: rejected and failing calls, those of the selected node, then those with the most calls. */
export function busiest(edges, selected) {
  if (edges.length <= LINES_MAX) return edges;
  const rank = (edge) => (edge.figures.refused || edge.tone === "bad" || [edge.id, edge.from, edge.to].includes(selected) ? Infinity : edge.figures.totalCalls);
  const ranks = new Map(edges.map((edge) => [edge, rank(edge)]));
  const sorted = [...edges].sort((a, b) => (ranks.get(a) === ranks.get(b) ? (a.id < b.id ? -1 : 1) : ranks.get(b) - ranks.get(a)));
  return sorted.filter((edge, n) => n < LINES_MAX || ranks.get(edge) === Infinity);
}

/** Return the first words of a name, by which services are grouped. */
const prefixOf = (name, words) => name.split(/([-_.:/])/).slice(0, 2 * words - 1).join("") || name;

/** Group names by prefix: by the first word, or by more words if most names share the first. */
function groupByPrefix(names) {
  const found = Map.groupBy(names, (name) => prefixOf(name, 1));
  for (let words = 2; words <= WORDS_MAX; words++) {
    const [first, members] = [...found].reduce((largest, one) => (one[1].length > largest[1].length ? one : largest), ["", []]);
    if (members.length < 2 || members.length <= names.length / 2) break;
    found.delete(first);
    for (const [longer, some] of Map.groupBy(members, (name) => prefixOf(name, words))) found.set(longer, some);
  }
  return found;
}

/** Return the pairs without the idle ones of services that have left the catalog. Agents remember a pair for a week. */
export function withoutDeparted(pairs, services) {
  const exists = (name) => services.has(name) || locate(name).service !== name; // another cluster's catalog is unknown
  const isLive = (pair) => pair.CallsPerSecond > 0 || pair.RefusalsPerSecond > 0 || pair.Active > 0;
  return pairs.filter((pair) => isLive(pair) || (exists(pair.Source) && exists(pair.Destination)));
}

/** Whether an ID refers to a group. */
export const isGroup = (id) => id.startsWith(GROUP_PREFIX);

/**
 * Return `{ nodes, edges, idle }`. A node is `{ id, name, members }`; an edge is `{ id, from, to, pairs }`; `idle` are
 * services without calls. `focus`: the id of a node, or "". `called`: services that have calls which no pair shows.
 */
export function compose(services, pairs, focus = "", called = []) {
  const active = new Set([...pairs.flatMap((pair) => [pair.Source, pair.Destination]), ...called]);
  const idle = services.filter((name) => !active.has(name));
  const inFocus = focusPredicate(active, pairs, focus);
  const shown = focus ? pairs.filter((pair) => inFocus(pair.Source) || inFocus(pair.Destination)) : pairs;
  const names = [...new Set([...shown.flatMap((pair) => [pair.Source, pair.Destination]), ...(focus ? [] : called)])].sort();
  if (focus && !isGroup(focus) && !names.includes(focus)) names.push(focus);
  const groups = assignGroups(names, shown, focus ? inFocus : () => false);
  const nodes = new Map();
  for (const name of names) {
    const id = groups.get(name) ?? name;
    if (!nodes.has(id)) nodes.set(id, { id, name: isGroup(id) ? id.slice(GROUP_PREFIX.length) : name, members: [] });
    nodes.get(id).members.push(name);
  }
  const edges = new Map();
  for (const pair of shown) {
    const [from, to] = [groups.get(pair.Source) ?? pair.Source, groups.get(pair.Destination) ?? pair.Destination];
    if (from === to && groups.has(pair.Source)) continue; // within a group
    const id = `${from}\n${to}`;
    if (!edges.has(id)) edges.set(id, { id, from, to, pairs: [] });
    edges.get(id).pairs.push(pair);
  }
  return { nodes: [...nodes.values()], edges: [...edges.values()], idle };
}

function focusPredicate(active, pairs, focus) {
  if (!isGroup(focus)) return (name) => name === focus;
  const first = focus.slice(GROUP_PREFIX.length);
  if (first) return (name) => name.startsWith(first) && (name === first || SEPARATOR.test(name[first.length]));
  const rest = assignGroups([...active].sort(), pairs, () => false);
  return (name) => rest.get(name) === GROUP_PREFIX;
}

/** Return the group of each grouped service. */
function assignGroups(names, pairs, inFocus) {
  const groups = new Map();
  if (names.length <= SHOWN_MAX) return groups;
  const inside = names.filter(inFocus);
  const isUngrouped = inside.length <= SHOWN_MAX ? inFocus : () => false;
  for (const part of [inside, names.filter((name) => !inFocus(name))]) {
    for (const [first, members] of groupByPrefix(part.filter((name) => !isUngrouped(name)))) {
      if (members.length > 1) for (const name of members) groups.set(name, `${GROUP_PREFIX}${first}`);
    }
  }
  const neighbours = new Map();
  for (const { Source, Destination } of pairs) {
    const [from, to] = [groups.get(Source) ?? Source, groups.get(Destination) ?? Destination];
    for (const [one, other] of [[from, to], [to, from]]) {
      if (!neighbours.has(one)) neighbours.set(one, new Set());
      neighbours.get(one).add(other);
    }
  }
  const nodes = [...neighbours.keys()].filter((id) => !isUngrouped(id));
  if (nodes.length <= SHOWN_MAX) return groups;
  nodes.sort((a, b) => neighbours.get(b).size - neighbours.get(a).size || (a < b ? -1 : 1));
  const rest = new Set(nodes.slice(SHOWN_MAX - 1));
  for (const name of names) if (!isUngrouped(name) && rest.has(groups.get(name) ?? name)) groups.set(name, GROUP_PREFIX);
  return groups;
}
