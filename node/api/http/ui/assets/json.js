// Parses JSON without changing its numbers, and finds the place of a syntax error.

const LARGE_INTEGER = /[:,[]\s*-?\d{16}/;

/** An integer that JavaScript would round. It is shown and sent as it was written. */
class LargeInteger {
  #source;

  constructor(source) {
    this.#source = source;
  }

  toString() {
    return this.#source;
  }

  toJSON() {
    return JSON.rawJSON(this.#source);
  }
}

const keepLargeIntegers = (key, value, context) => (context && Number.isInteger(value) && !Number.isSafeInteger(value) ? new LargeInteger(context.source) : value);

/** Like `JSON.parse`. */
export const parseJson = (text) => (LARGE_INTEGER.test(text) ? JSON.parse(text, keepLargeIntegers) : JSON.parse(text));

/** A string, an empty object or array, a punctuation mark, or another value. */
const TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g;

/** Indent valid JSON. Only its white space changes: parsing it would reorder numeric keys, and drop repeated ones. */
export function formatJson(text) {
  let depth = 0;
  const newLine = (change) => `\n${"  ".repeat((depth += change))}`;
  function spaced(token) {
    if (token === "{" || token === "[") return token + newLine(1);
    if (token === "}" || token === "]") return newLine(-1) + token;
    if (token === ",") return token + newLine(0);
    if (token === ":") return ": ";
    return token.startsWith('"') ? token : token.replace(/\s/g, "");
  }
  return text.match(TOKEN).map(spaced).join("");
}

/** Return the message of a text's syntax error, without the excerpt that follows it; "" if there is none. */
function errorOf(text) {
  try {
    JSON.parse(text);
    return "";
  } catch (error) {
    return error.message.split(/, (\.\.\.)?"/)[0];
  }
}

/** Return the offset of a syntax error. If the browser does not tell it, the shortest prefix with that error ends there. */
export function errorOffset(text) {
  const error = errorOf(text);
  const position = /position (\d+)/.exec(error);
  if (position) return Number(position[1]);
  if (error === errorOf("")) return text.length;
  let [low, high] = [0, text.length];
  while (high - low > 1) {
    const middle = (low + high) >> 1;
    if (errorOf(text.slice(0, middle)) === error) high = middle;
    else low = middle;
  }
  return low;
}
