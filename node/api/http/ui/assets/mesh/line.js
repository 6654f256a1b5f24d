// The path of a line between two cards. Pure.
import { LARGE } from "./layout.js";

/** The fraction of the gap between columns in which lines to the same card are merged. */
const TRUNK = 0.28;
/** The distance between the ends of two lines. Below the first value, the bar of one would touch the arrow of the next. */
const END_GAP = [13, 26];
const CORNER = 7;

/**
 * Return by ID how far from the middle of its card's side a line ends, unless it is alone there. If the side is too
 * short for an end each, the blocked lines share one end, and the others another. `lanes`: the waypoints by ID.
 */
export function endOffsets(edges, positions, lanes, { height }) {
  const room = height - 2 * CORNER;
  const comesFrom = ({ id, from }) => (lanes.get(id)?.at(-1) ?? positions.get(from)).y;
  const sideOf = ({ from, to }) => `${positions.get(from).column < positions.get(to).column} ${to}`;
  const offsets = new Map();
  for (const side of Map.groupBy(edges.filter(({ from, to }) => from !== to), sideOf).values()) {
    const sorted = side.toSorted((a, b) => comesFrom(a) - comesFrom(b) || positions.get(a.from).y - positions.get(b.from).y);
    const fits = (side.length - 1) * END_GAP[0] <= room;
    const ends = [...Map.groupBy(sorted, (edge) => (fits ? edge.id : Boolean(edge.figures.blocked))).values()];
    if (ends.length < 2) continue;
    const gap = Math.min(END_GAP[1], room / (ends.length - 1));
    ends.forEach((group, n) => group.forEach(({ id }) => offsets.set(id, (n - (ends.length - 1) / 2) * gap)));
  }
  return offsets;
}

/** Return a line from card to card through its lanes, where it ends (and whether to the right), and where its label is. `offset`: see `endOffsets`. */
export function line(from, to, lanes, { width, gapX } = LARGE, offset = undefined) {
  if (from === to) {
    const [x, y] = [from.x + width / 2, from.y];
    return { d: `M${x} ${y - 12}c40 -34 40 58 0 24`, end: [x, y + 12, -1], middle: [x + 44, y] };
  }
  const direction = to.column > from.column ? 1 : to.column < from.column ? -1 : 0;
  if (!direction) {
    const [x, reach] = [from.x + width / 2, gapX * 0.6 + Math.abs(to.y - from.y) / 8];
    const y = to.y + (offset ?? 0);
    return {
      d: `M${x} ${from.y}C${x + reach} ${from.y} ${x + reach} ${y} ${x} ${y}`,
      end: [x, y, -1],
      middle: [x + reach * 0.75, (from.y + to.y) / 2],
    };
  }
  const shift = direction < 0 ? 12 : 0; // beside the line of the calls in the other direction
  const half = (width / 2) * direction;
  const points = [
    [from.x + half, from.y + shift],
    ...lanes.flatMap((lane) => [[lane.x - half, lane.y], [lane.x + half, lane.y]]),
    [to.x - half, to.y + (offset ?? shift)],
  ];
  const parts = points.slice(1).map(([x, y], n) => {
    const [left, top] = points[n];
    if (n % 2) return `L${x} ${y}`;
    const merged = x - (offset === undefined ? gapX * TRUNK : CORNER) * direction;
    const bend = (merged - left) / 2;
    return `C${left + bend} ${top} ${merged - bend} ${y} ${merged} ${y}L${x} ${y}`;
  });
  const [[x0, y0], [x1, y1]] = points;
  return {
    d: `M${x0} ${y0}${parts.join("")}`,
    end: [...points.at(-1), direction],
    middle: [x0 + (x1 - x0) * 0.43, y0 + (y1 - y0) * 0.31],
  };
}
