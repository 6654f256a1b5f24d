// The path of a line between two cards. Pure.
import { LARGE } from "./layout.js";

/** The fraction of the gap between columns in which lines to the same card are merged. */
const TRUNK = 0.28;

/** Return a line from card to card through its lanes, where it ends (and whether to the right), and where its label is. */
export function line(from, to, lanes, { width, gapX } = LARGE) {
  if (from === to) {
    const [x, y] = [from.x + width / 2, from.y];
    return { d: `M${x} ${y - 12}c40 -34 40 58 0 24`, end: [x, y + 12, -1], middle: [x + 44, y] };
  }
  const direction = to.column > from.column ? 1 : to.column < from.column ? -1 : 0;
  if (!direction) {
    const [x, reach] = [from.x + width / 2, gapX * 0.6 + Math.abs(to.y - from.y) / 8];
    return {
      d: `M${x} ${from.y}C${x + reach} ${from.y} ${x + reach} ${to.y} ${x} ${to.y}`,
      end: [x, to.y, -1],
      middle: [x + reach * 0.75, (from.y + to.y) / 2],
    };
  }
  const shift = direction < 0 ? 12 : 0; // beside the line of the calls in the other direction
  const half = (width / 2) * direction;
  const points = [
    [from.x + half, from.y + shift],
    ...lanes.flatMap((lane) => [[lane.x - half, lane.y], [lane.x + half, lane.y]]),
    [to.x - half, to.y + shift],
  ];
  const parts = points.slice(1).map(([x, y], n) => {
    const [left, top] = points[n];
    if (n % 2) return `L${x} ${y}`;
    const merged = x - gapX * TRUNK * direction;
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
