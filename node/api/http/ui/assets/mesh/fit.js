// Fits text into the cards of an SVG drawing, which does not wrap or truncate automatically.
const FONT = 'px system-ui, "Noto Sans", sans-serif';
const context = document.createElement("canvas").getContext("2d");
const segmenter = new Intl.Segmenter();
const cache = new Map();

/** Truncate text to a width with an ellipsis, at a grapheme boundary. */
export function fit(text, width, size = 14.5) {
  const key = `${width} ${size} ${text}`;
  if (!cache.has(key)) {
    context.font = `600 ${size}${FONT}`;
    const parts = [...segmenter.segment(text)].map((one) => one.segment);
    while (parts.length > 1 && context.measureText(parts.join("")).width > width) {
      parts.length = Math.min(parts.length - 1, Math.ceil((parts.length * width) / context.measureText(parts.join("")).width));
      if (parts.at(-1) !== "…") parts.push("…");
      if (context.measureText(parts.join("")).width > width) parts.splice(-2, 1);
    }
    cache.set(key, parts.join(""));
  }
  return cache.get(key);
}
