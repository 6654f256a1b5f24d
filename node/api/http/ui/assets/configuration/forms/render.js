// Draws a form's controls. They edit the entry in place, so fields that have no control are kept.
import { fill, h } from "../../dom.js";
import { field } from "../../parts/form.js";
import { icon } from "../../parts/icon.js";
import { choiceMemory } from "./choices.js";
import { isObject, isUnset, otherFields, read, write } from "./paths.js";

const FILE_BYTES_MAX = 1 << 20;
const capitalized = (text) => text[0].toUpperCase() + text.slice(1);

/** Whether a control can represent its field's value. If not, the field can only be edited as JSON. */
function fits(control, object) {
  const value = read(object, control.path);
  return isUnset(value) || (control.accepts(value) && (control.type !== "list" || value.every(isObject)));
}

const isSet = (control, object) => (control.type === "section" ? control.controls.some((inner) => isSet(inner, object)) : !isUnset(read(object, control.path)));

const applies = (control, object) => !control.when || Boolean(control.when(object));

const visible = (controls, object) =>
  controls.filter((control) => (control.type === "section" || fits(control, object)) && (applies(control, object) || isSet(control, object)));

const pathsOf = (controls, object) =>
  visible(controls, object).flatMap((control) => (control.type === "section" ? pathsOf(control.controls, object) : [control.path, ...(control.covers ?? [])]));

/** Identifies an input together with its value. */
const signature = (control, object) => JSON.stringify([control.label, control.path, isSet(control, object) ? read(object, control.path) : null]);

/** Return the signatures of the inputs that are required but empty, or set without effect. */
const irregular = (controls, object) =>
  visible(controls, object).flatMap((control) => {
    if (control.type === "section") return irregular(control.controls, object);
    if (control.type === "list") return (read(object, control.path) || []).flatMap((item) => irregular(control.controls, item));
    return !applies(control, object) || (control.required && !isSet(control, object)) ? [signature(control, object)] : [];
  });

/**
 * Return `{element, reset(controls, entry), show(controls, entry), invalid()}`. `changed(entry)` is called after each
 * edit, and `showJson` when the user wants to see the other fields. `stored`: the entry exists, so its secrets may be
 * left empty.
 */
export function entryForm({ known, stored, changed, showJson }) {
  const element = h("div", { class: "entry-form" });
  const expanded = new Map();
  let memory = choiceMemory();
  /** What is irregular in the stored entry. The server has accepted it, so it does not prevent a save. */
  let accepted = new Set();
  let shown;
  let fields = [];

  /** Draw all controls. `focus` is the key of the control, or of the list item, that gets the focus. */
  function draw(focus) {
    fields = [];
    fill(element, group(shown.controls, shown.entry, "", ["Kind", "Name"]));
    if (focus) [...element.querySelectorAll("[data-key]")].find(({ dataset }) => dataset.key.startsWith(focus))?.focus();
  }

  function restructured(focus) {
    changed(shown.entry);
    draw(focus);
  }

  function group(controls, object, key, implied = []) {
    const others = otherFields(object, [...implied, ...pathsOf(controls, object)]);
    const note = h("p", { class: "hint other-fields" }, "Also set: ", h("code", {}, others.join(", ")), " ", h("button", { class: "link", type: "button", onclick: showJson }, "Edit as JSON"));
    return h("div", { class: "controls" }, drawAll(controls, object, key), others.length > 0 && note);
  }

  function drawAll(controls, object, key) {
    const drawers = { input: drawInput, list: drawList, section: drawSection, row: drawRow };
    return visible(controls, object).map((control) => drawers[control.type](control, object, `${key}/${control.path || control.label}/`));
  }

  function drawInput(control, object, key) {
    const { label, path, choices, lines, checkbox, suggest } = control;
    const found = control.current ? control.current(object) : read(object, path);
    const value = isUnset(found) ? (choices?.[0][0] ?? "") : control.format(found);
    const keepsSecret = control.secret && stored;
    const unlisted = choices && [...new Set([value, memory.firstChoice(control, object) ?? value])].filter((one) => !choices.some(([listed]) => listed === one));
    const options = choices && [...choices, ...unlisted.map((one) => [one, one])];
    const isIgnored = !applies(control, object);
    const hint = isIgnored ? "Has no effect with the current choices." : control.hint;
    const check = (typed) => (isIgnored && isSet(control, object) ? `${label} has no effect with the current choices. Clear it, or change the choices.` : (control.check?.(typed) ?? ""));
    const required = control.required && !keepsSecret && !isIgnored;
    const one = field("control", label, { value, options, lines, checkbox, hint, check, code: Boolean(lines), required, suggestions: suggest && [] });
    const { input } = one;
    input.dataset.key = key;
    if (control.size) one.element.classList.add(control.size);
    if (control.numeric) input.inputMode = "decimal";
    if (control.placeholder || keepsSecret) input.placeholder = keepsSecret ? "Leave empty to keep the stored key" : control.placeholder;
    input.addEventListener(choices ? "change" : "input", () => {
      const next = control.parse(one.read());
      if (choices) {
        memory.choose(control, object, value, next);
        return restructured(key);
      }
      write(object, path, next);
      control.changed?.(object, next);
      if (isIgnored) one.valid();
      return changed(shown.entry);
    });
    if (suggest) input.addEventListener("focus", () => fill(input.list, suggest(known, object).map((name) => h("option", { value: name }))));
    if (lines) input.after(fileButton(one, label));
    const isAccepted = () => accepted.has(signature(control, object)) && (isIgnored || !isSet(control, object));
    fields.push({ input, valid: () => isAccepted() || one.valid(), error: () => (isAccepted() ? "" : one.error()) });
    return one.element;
  }

  function drawList(control, object, key) {
    const { path, label, noun, cards, min, max = Infinity } = control;
    const items = read(object, path) || [];
    const replace = (next, focus) => {
      write(object, path, next);
      restructured(focus);
    };
    const rows = items.map((item, n) => {
      const title = `${capitalized(noun)} ${n + 1}`;
      const onclick = () => replace(items.toSpliced(n, 1), `${key}add`);
      const remove = items.length > min && h("button", { class: "quiet remove", type: "button", "aria-label": `Remove ${noun} ${n + 1}`, title: `Remove this ${noun}`, onclick }, icon("remove"));
      return h("div", { class: cards ? "item framed" : "item", role: "group", "aria-label": title }, cards && h("h3", {}, title, h("code", {}, `${path}[${n}]`)), group(control.controls, item, `${key}${n}`), remove);
    });
    const onclick = () => replace([...items, control.fresh()], `${key}${items.length}/`);
    const add = items.length < max && h("button", { class: cards ? "button add" : "link add", type: "button", data: { key: `${key}add` }, onclick }, icon("add"), `Add ${noun}`);
    const hint = items.length ? control.hint : control.none;
    return h("div", { class: label || items.length ? "items full" : "items bare" }, label && h(object === shown.entry ? "h2" : "p", { class: "items-title" }, label), hint && h("p", { class: "hint" }, hint), rows, add);
  }

  function drawSection(control, object, key) {
    const ontoggle = ({ target }) => expanded.set(key, target.open);
    const content = h("div", { class: "controls" }, drawAll(control.controls, object, key));
    return h("details", { class: "full", open: expanded.get(key) || isSet(control, object), ontoggle }, h("summary", {}, control.label), content);
  }

  return {
    element,
    /** Start over from this entry, and forget earlier choices. */
    reset(controls, entry) {
      memory = choiceMemory();
      accepted = new Set(stored ? irregular(controls, entry) : []);
    },
    show(controls, entry) {
      if (shown?.controls === controls) memory.transfer(shown.entry, entry);
      const focus = element.contains(document.activeElement) && document.activeElement.dataset.key;
      shown = { controls, entry };
      draw(focus);
    },
    /** Return the first error that prevents a save, without marking its input. */
    error: () => fields.map((one) => one.error()).find(Boolean),
    /** Mark the invalid inputs, and return the first one. */
    invalid() {
      const input = fields.filter((one) => !one.valid())[0]?.input;
      input?.closest("details")?.setAttribute("open", "");
      return input;
    },
  };
}

const drawRow = ({ label }) => h("p", { class: label ? "items-title full" : "row-break full" }, label);

/** Return a button that loads a text file into a field. */
function fileButton({ input, showError }, label) {
  async function load({ target }) {
    const [file] = target.files;
    if (file?.size > FILE_BYTES_MAX) showError(`${file.name} is too large for a PEM file.`);
    else if (file) {
      input.value = await file.text();
      input.dispatchEvent(new Event("input"));
    }
    target.value = "";
  }
  const picker = h("input", { type: "file", hidden: true, onchange: load });
  return h("div", {}, picker, h("button", { class: "button small", type: "button", onclick: () => picker.click() }, icon("file"), `Load ${label.toLowerCase()} from a file`));
}
