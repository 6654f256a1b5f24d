// Edits a key's value as text or, if it is binary, as base64 with a hex dump.
import { fill, h, uid } from "../dom.js";
import { formatJson } from "../json.js";
import { size } from "../parts/format.js";
import { toast } from "../parts/toast.js";

const LINES = [7, 28];
const DUMP_BYTES = 256;
const CONTROL = /[\0-\x08\x0b\x0c\x0e-\x1f]/;
const strict = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Decode base64 to bytes. Throws if it is invalid. */
export const fromBase64 = (text) => Uint8Array.from(atob(text), (one) => one.charCodeAt(0));

export function toBase64(bytes) {
  let text = "";
  for (let at = 0; at < bytes.length; at += 8192) text += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return btoa(text);
}

/**
 * Return bytes as text, with its line ending; null if a text area cannot preserve them. A text area uses only \n, so
 * text whose lines all end in \r\n is converted back when it is saved.
 */
export function asText(bytes) {
  try {
    const text = strict.decode(bytes);
    if (CONTROL.test(text)) return null;
    if (!text.includes("\r")) return { text, end: "\n" };
    const plain = text.replaceAll("\r\n", "\n");
    return !plain.includes("\r") && plain.replaceAll("\n", "\r\n") === text ? { text: plain, end: "\r\n" } : null;
  } catch {
    return null;
  }
}

/** Return the field: `element`, `load(base64)`, `read()` as bytes (null: not valid), `valid()`. `changed` is called with each edit. */
export function valueField(changed) {
  const id = uid("value");
  let binary = false;
  let end = "\n";
  const input = h("textarea", {
    id, class: "code", dir: "auto", spellcheck: "false", autocomplete: "off", "aria-describedby": `${id}-note ${id}-problem`, oninput: edited,
  });
  const note = h("p", { class: "hint", id: `${id}-note` });
  const problem = h("p", { class: "problem", id: `${id}-problem`, "aria-live": "polite" });
  const dump = h("pre", { class: "dump", "aria-label": "Bytes" });
  const forms = ["Text", "Base64"].map((name, n) => h("button", { type: "button", onclick: () => choose(n === 1) }, name));
  const format = h("button", { class: "button small", type: "button", onclick: pretty }, "Format JSON");
  const file = h("input", { type: "file", hidden: true, onchange: fromFile });
  const element = h(
    "div",
    { class: "field value" },
    h("div", { class: "bar" }, h("label", { for: id }, "Value"), h("div", { class: "choice", role: "group", "aria-label": "Shown as" }, forms), format),
    input,
    dump,
    h("div", { class: "under" }, note, h("button", { class: "link", type: "button", onclick: () => file.click() }, "Load a file"), h("button", { class: "link", type: "button", onclick: save }, "Download"), file),
    problem,
  );

  function read() {
    if (!binary) return new TextEncoder().encode(end === "\n" ? input.value : input.value.replaceAll("\n", end));
    try {
      return fromBase64(input.value.replace(/\s+/g, ""));
    } catch {
      return null;
    }
  }

  function put(bytes) {
    const found = asText(bytes);
    binary = !found;
    end = found?.end ?? "\n";
    input.value = found ? found.text : toBase64(bytes);
    const lines = input.value.split("\n", LINES[1]).length + 1;
    input.rows = Math.min(Math.max(lines, LINES[0]), LINES[1]);
    tell();
  }

  function choose(next) {
    if (next === binary) return;
    const bytes = read();
    const found = bytes && asText(bytes);
    if (!bytes) return showError("This is not valid base64.");
    if (!next && !found) return showError("This value is binary and cannot be shown as text.");
    binary = next;
    end = found?.end ?? "\n";
    input.value = next ? toBase64(bytes) : found.text;
    tell();
  }

  function edited() {
    tell();
    changed();
  }

  function showError(text) {
    fill(problem, text);
    input.setAttribute("aria-invalid", text ? "true" : "false");
    return !text;
  }

  function tell() {
    const bytes = read();
    forms.forEach((one, n) => one.setAttribute("aria-pressed", String(binary === (n === 1))));
    const json = binary ? null : jsonState(input.value);
    format.hidden = !json || json.problem !== "";
    dump.hidden = !binary || !bytes?.length;
    if (!dump.hidden) fill(dump, hex(bytes.subarray(0, DUMP_BYTES)), bytes.length > DUMP_BYTES && `\n… ${size(bytes.length - DUMP_BYTES)} more`);
    showError(bytes ? "" : "This is not valid base64.");
    fill(note, bytes && size(bytes.length), json && (json.problem ? h("span", { class: "warn-text" }, ` · invalid JSON: ${json.problem}`) : " · valid JSON"), end !== "\n" && " · lines end in CR LF");
  }

  function pretty() {
    input.value = formatJson(input.value);
    edited();
  }

  async function fromFile() {
    const [chosen] = file.files;
    if (!chosen) return;
    put(new Uint8Array(await chosen.arrayBuffer()));
    file.value = "";
    toast(`${chosen.name} is loaded. Save to store it.`);
    changed();
  }

  function save() {
    const bytes = read();
    if (!bytes) return;
    const to = URL.createObjectURL(new Blob([bytes]));
    h("a", { href: to, download: element.dataset.name || "value" }).click();
    setTimeout(() => URL.revokeObjectURL(to), 10_000);
  }

  return { element, input, read, load: (base64) => put(fromBase64(base64 ?? "")), valid: () => showError(read() ? "" : "This is not valid base64.") };
}

/** Return the parse error for text that looks like JSON ("" if it is valid); null for other text. */
function jsonState(text) {
  if (!/^\s*(\{\s*["}]|\[\s*["{[\]\d-])/.test(text)) return null;
  try {
    JSON.parse(text);
    return { problem: "" };
  } catch (error) {
    return { problem: error.message };
  }
}

const two = (one) => one.toString(16).padStart(2, "0");

/** A hex dump with 16 bytes per line: offset, bytes and printable characters. */
function hex(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const line = [...bytes.subarray(at, at + 16)];
    const letters = line.map((one) => (one > 31 && one < 127 ? String.fromCharCode(one) : "·")).join("");
    lines.push(`${at.toString(16).padStart(4, "0")}  ${line.map(two).join(" ").padEnd(47)}  ${letters}`);
  }
  return lines.join("\n");
}
