// A text area that the server validates as the user types, with the result shown next to it.
import { fill, h, uid } from "../dom.js";
import { errorOffset, parseJson } from "../json.js";
import { plural } from "../parts/format.js";
import { icon } from "../parts/icon.js";

const PAUSE_MS = 400;

/**
 * Return `{element, input, verdict, valid, check}`. `validate(text)` resolves to a success message, or to
 * `{text, warnings}`, or throws an error. The error may have a `place`, its offset in the text.
 */
export function checkedText({ label, lines = 18, validate, value = "", hint }) {
  const id = uid("text");
  const input = h("textarea", {
    id, class: "code", rows: lines, dir: "ltr", spellcheck: "false", autocomplete: "off", autocapitalize: "off", value, "aria-describedby": `${id}-hint`, oninput: later,
  });
  const result = h("div", { class: "verdict-text", role: "status" });
  const verdict = h("section", { class: "card verdict-card", "aria-label": "Validation" }, result);
  const element = h("div", { class: "field" }, h("label", { for: id }, label), input, hint && h("p", { class: "hint", id: `${id}-hint` }, hint));
  let timer = 0;
  let latest = 0;
  let last = "";

  function later() {
    clearTimeout(timer);
    timer = setTimeout(check, PAUSE_MS);
  }

  function report(tone, sign, title, text, place, warnings = []) {
    const mark = JSON.stringify([title, text, warnings]);
    input.setAttribute("aria-invalid", tone === "bad" ? "true" : "false");
    if (mark === last) return;
    last = mark;
    result.className = `verdict-text ${tone}`;
    const jump = () => {
      input.focus();
      input.setSelectionRange(place, place + 1);
    };
    const list = warnings.length > 0 && h("ul", { tabindex: "0" }, warnings.map((one) => h("li", { dir: "auto" }, one)));
    fill(result, h("h2", {}, icon(sign), title), text && h("p", { dir: "auto" }, text), list, place !== undefined && h("button", { class: "link", type: "button", onclick: jump }, "Go to error"));
  }

  /** Validate the current text. */
  async function check() {
    clearTimeout(timer);
    const number = ++latest;
    try {
      const found = await validate(input.value);
      const { text = found, warnings = [] } = found;
      const heading = warnings.length ? ["warn", "warning", `Valid, with ${plural(warnings.length, "warning")}`] : ["good", "check", "Valid"];
      if (number === latest) report(...heading, text, undefined, warnings);
      return true;
    } catch (error) {
      if (number === latest) report(...(error.status === 0 || error.status === 403 || error.status >= 500 ? ["note", "info", "Not validated"] : ["bad", "cross", "Invalid"]), error.message, error.place);
      return false;
    }
  }

  return {
    element, input, verdict, check,
    read: () => input.value,
    load(text) {
      if (input.value !== text) input.value = text;
      check();
    },
    /** Replace the text as if the user had typed it. */
    edit(text) {
      input.value = text;
      later();
    },
    valid: () => true, // the server decides when it is saved
  };
}

/** Parse text as a JSON object. A syntax error is thrown with its `place`. */
export function parsed(text) {
  let value;
  try {
    value = parseJson(text);
  } catch (error) {
    const place = errorOffset(text);
    const line = text.slice(0, place).split("\n").length;
    throw Object.assign(new Error(`Line ${line}: invalid JSON. ${error.message.replace(/ in JSON at position.*/, "")}`), { place });
  }
  if (!value || typeof value !== "object" || Array.isArray(value)) throw new Error("Expected a JSON object: { … }");
  return value;
}
