// Lays out the graph in columns, with callers to the left of the services they call. Pure and deterministic. Nodes
// that already have a position keep it.
//
// The steps follow Sugiyama, Tagawa and Toda, "Methods for visual understanding of hierarchical system structures"
// (1981): assign columns by longest path, order each column by the mean of the neighbours, and route long lines
// through the columns in between. Vertical positions minimise the distance to neighbours without overlap (pool
// adjacent violators).

/**
 * Sizes of cards and gaps. `lane` is the height of a line that crosses a column. `packed`: stack cards without gaps,
 * instead of aligning them with their callees.
 */
export const LARGE = { width: 172, height: 58, gapX: 124, gapY: 22, lane: 26 };
export const SMALL = { width: 142, height: 30, gapX: 70, gapY: 10, lane: 12, packed: true };
/** For phones. `vertical`: the drawing is transposed, so that columns become rows and `width` is a card's height. */
export const NARROW = { width: 112, height: 42, gapX: 48, gapY: 12, lane: 10, packed: true, narrow: true };
export const NARROW_VERTICAL = { width: 46, height: 96, gapX: 44, gapY: 6, lane: 10, packed: true, narrow: true, vertical: true };
export const { width: WIDTH, height: HEIGHT } = LARGE;
const SWEEPS = 12;
const PINNED_WEIGHT = 1000;
const COLUMNS_MAX = 7;
const ROUNDS = 80;

/**
 * Return `{ positions, lines, width, top, bottom }`: each ID's centre, each link's waypoints, and the bounds.
 *
 * `links`: [from, to] pairs of IDs. `before`: the `positions` of the previous call, or null for a new layout. `card`:
 * the sizes.
 */
export function arrange(ids, links, before = null, card = LARGE) {
  const names = [...ids].sort();
  const known = before && names.filter((id) => before.has(id)).length * 2 > names.length ? before : new Map();
  const edges = links.filter(([from, to]) => from !== to);
  const columns = columnsOf(names, edges, known);
  const { cells, neighbours, lanes } = withLanes(names, edges, columns, card);
  const layers = [];
  for (const cell of cells.values()) (layers[cell.column] ??= []).push(cell);
  const all = layers.filter(Boolean);
  if (known.size) placeNearKnown(all, neighbours, known, card);
  else order(all, neighbours, card);
  return withCoordinates(edges, cells, lanes, all.length, card);
}

function columnsOf(names, edges, known) {
  const out = new Map(names.map((id) => [id, []]));
  const into = new Map(names.map((id) => [id, []]));
  for (const [from, to] of edges) out.get(from).push(to);
  for (const next of out.values()) next.sort();
  for (const [from, to] of withoutCycles(names, edges, out)) into.get(to).push(from);
  const columns = new Map();
  const columnOf = (id) => {
    if (!columns.has(id)) columns.set(id, Math.max(-1, ...into.get(id).map(columnOf)) + 1);
    return columns.get(id);
  };
  names.forEach(columnOf);
  for (const id of names) {
    const next = out.get(id).filter((to) => into.get(to).includes(id)).map((to) => columns.get(to));
    if (!into.get(id).length && next.length) columns.set(id, Math.min(...next) - 1); // keep a caller next to its callees
  }
  if (new Set(columns.values()).size > COLUMNS_MAX) compressColumns(names, edges, columns);
  if (known.size) {
    for (const id of names) if (known.has(id)) columns.set(id, known.get(id).column);
    for (const id of names.filter((one) => !known.has(one))) {
      const callers = edges.filter(([, to]) => to === id).map(([from]) => known.get(from)?.column).filter(Number.isFinite);
      const callees = edges.filter(([from]) => from === id).map(([, to]) => known.get(to)?.column).filter(Number.isFinite);
      if (callers.length) columns.set(id, Math.max(...callers) + 1);
      else if (callees.length) columns.set(id, Math.min(...callees) - 1);
    }
  }
  const used = [...new Set(columns.values())].sort((a, b) => a - b);
  return new Map(names.map((id) => [id, used.indexOf(columns.get(id))]));
}

/**
 * Compress a dense graph into a few columns of equal length. A service's level is the mean over its neighbours of a
 * caller's level plus one, or a callee's level minus one.
 */
function compressColumns(names, edges, columns) {
  const level = new Map(names.map((id) => [id, 0]));
  const adjacent = new Map(names.map((id) => [id, []]));
  for (const [from, to] of edges) {
    adjacent.get(from).push([to, -1]);
    adjacent.get(to).push([from, 1]);
  }
  for (let round = 0; round < ROUNDS; round++) {
    for (const id of names) {
      const others = adjacent.get(id);
      if (others.length) level.set(id, mean(others.map(([other, step]) => level.get(other) + step)));
    }
  }
  const sorted = [...names].sort((a, b) => level.get(a) - level.get(b) || (a < b ? -1 : 1));
  const count = Math.min(COLUMNS_MAX - 1, Math.ceil(Math.sqrt(names.length * 0.6)));
  sorted.forEach((id, n) => columns.set(id, Math.floor((n * count) / names.length)));
}

/** Return the links, without those that close a cycle. */
function withoutCycles(names, edges, out) {
  const callees = new Set(edges.map(([, to]) => to));
  const state = new Map();
  const back = new Set();
  const visit = (id) => {
    state.set(id, "open");
    for (const to of out.get(id)) {
      if (state.get(to) === "open") back.add(`${id}\n${to}`);
      else if (!state.has(to)) visit(to);
    }
    state.set(id, "done");
  };
  for (const id of [...names.filter((one) => !callees.has(one)), ...names]) if (!state.has(id)) visit(id);
  return edges.filter(([from, to]) => !back.has(`${from}\n${to}`));
}

/**
 * Return all cells: services, and lanes in the columns that links cross; and which cells are neighbours. Links to the
 * same service share their lanes, so that they are drawn as one bundle.
 */
function withLanes(names, edges, columns, card) {
  const cells = new Map(names.map((id) => [id, { id, column: columns.get(id), size: card.height + card.gapY, y: 0 }]));
  const neighbours = new Map(names.map((id) => [id, []]));
  const lanes = new Map();
  const join = (a, b) => {
    neighbours.get(a).push(b);
    neighbours.get(b).push(a);
  };
  for (const [from, to] of edges) {
    const [left, right] = columns.get(from) <= columns.get(to) ? [from, to] : [to, from];
    const crossed = [];
    for (let column = columns.get(left) + 1; column < columns.get(right); column++) {
      const id = `\n${left === from ? "" : "back"}\n${to}\n${column}`;
      if (!cells.has(id)) {
        cells.set(id, { id, column, size: card.lane, y: 0 });
        neighbours.set(id, []);
      }
      crossed.push(id);
    }
    const chain = [left, ...crossed, right];
    if (columns.get(left) !== columns.get(right)) chain.slice(1).forEach((id, n) => join(chain[n], id));
    lanes.set(`${from}\n${to}`, left === from ? crossed : crossed.reverse());
  }
  for (const [id, others] of neighbours) neighbours.set(id, others.map((other) => cells.get(other)));
  return { cells, neighbours, lanes };
}

const mean = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;

function order(layers, neighbours, card) {
  for (const layer of layers) {
    layer.sort((a, b) => (a.id < b.id ? -1 : 1));
    stack(layer, layer.map((_, n) => n * card.height));
  }
  for (let sweep = 0; sweep < SWEEPS; sweep++) {
    const right = sweep % 2 === 0;
    for (const layer of right ? layers : [...layers].reverse()) {
      const preferred = new Map(
        layer.map((cell) => {
          const adjacent = neighbours.get(cell.id).filter((other) => (right ? other.column < cell.column : other.column > cell.column));
          return [cell, adjacent.length ? mean(adjacent.map((other) => other.y)) : cell.y];
        }),
      );
      if (sweep < SWEEPS - 4) layer.sort((a, b) => preferred.get(a) - preferred.get(b) || (a.id < b.id ? -1 : 1));
      stack(layer, layer.map((cell) => preferred.get(cell)));
    }
  }
  if (card.packed) for (const layer of layers) stack(layer, layer.map(() => 0)); // no gaps, with all columns centred
}

/** Keep known vertical positions, and put new cells next to their neighbours. */
function placeNearKnown(layers, neighbours, known, card) {
  const heightOf = (cell) => {
    const adjacent = neighbours.get(cell.id).map((other) => known.get(other.id)?.y).filter(Number.isFinite);
    return known.get(cell.id)?.y ?? (adjacent.length ? mean(adjacent) : 1e6);
  };
  for (const layer of layers) {
    const preferred = new Map(layer.map((cell) => [cell, heightOf(cell)]));
    layer.sort((a, b) => preferred.get(a) - preferred.get(b) || (a.id < b.id ? -1 : 1));
    const last = Math.max(0, ...layer.map((cell) => known.get(cell.id)?.y ?? 0));
    const heights = layer.map((cell) => Math.min(preferred.get(cell), last + card.height + card.gapY));
    stack(layer, heights, layer.map((cell) => (known.has(cell.id) ? PINNED_WEIGHT : 1)));
  }
}

/** Position a column's cells, in order, as close to their wanted heights as possible without overlap. */
function stack(layer, preferred, weights = layer.map(() => 1)) {
  const tops = [0];
  for (let n = 1; n < layer.length; n++) tops.push(tops[n - 1] + (layer[n - 1].size + layer[n].size) / 2);
  const blocks = [];
  preferred.forEach((y, n) => {
    let block = { sum: (y - tops[n]) * weights[n], weight: weights[n], count: 1 };
    while (blocks.length && blocks.at(-1).sum / blocks.at(-1).weight >= block.sum / block.weight) {
      const above = blocks.pop();
      block = { sum: above.sum + block.sum, weight: above.weight + block.weight, count: above.count + block.count };
    }
    blocks.push(block);
  });
  let n = 0;
  for (const block of blocks) {
    for (let left = block.count; left > 0; left--, n++) layer[n].y = block.sum / block.weight + tops[n];
  }
}

function withCoordinates(edges, cells, lanes, count, { width, height, gapX }) {
  const x = (column) => width / 2 + column * (width + gapX);
  const positions = new Map(
    [...cells.values()].map((cell) => [cell.id, { column: cell.column, x: x(cell.column), y: cell.y }]),
  );
  const lines = new Map(edges.map(([from, to]) => [`${from}\n${to}`, lanes.get(`${from}\n${to}`).map((id) => positions.get(id))]));
  const heights = [...positions.values()].map((place) => place.y);
  // Lines within the last column leave it on the right, and come back.
  const neighbours = edges.some(([from, to]) => from !== to && [from, to].every((id) => positions.get(id).column === count - 1));
  return {
    positions,
    lines,
    width: count ? x(count - 1) + width / 2 + (neighbours ? gapX : 0) : 0,
    top: count ? Math.min(...heights) - height / 2 : 0,
    bottom: count ? Math.max(...heights) + height / 2 : 0,
  };
}
