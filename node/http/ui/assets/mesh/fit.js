// Fits text into the cards of an SVG drawing, which does not wrap or truncate automatically.
const FONT = 'px system-ui, "Noto Sans", sans-serif';
const pen = document.createElement("canvas").getContext("2d");
const letters = new Intl.Segmenter();
const fitted = new Map();

/** Truncate text to a width with an ellipsis, at a grapheme boundary. */
export function fit(text, width, size = 14.5) {
  const key = `${width} ${size} ${text}`;
  if (!fitted.has(key)) {
    pen.font = `600 ${size}${FONT}`;
    const parts = [...letters.segment(text)].map((one) => one.segment);
    while (parts.length > 1 && pen.measureText(parts.join("")).width > width) {
      parts.length = Math.min(parts.length - 1, Math.ceil((parts.length * width) / pen.measureText(parts.join("")).width));
      if (parts.at(-1) !== "…") parts.push("…");
      if (pen.measureText(parts.join("")).width > width) parts.splice(-2, 1);
    }
    fitted.set(key, parts.join(""));
  }
  return fitted.get(key);
}
