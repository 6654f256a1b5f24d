// Forms: fields with a label, a hint and a validation message.
//
//     form({
//       fields: [
//         field("name", "Name", { required: true, check: (text) => (text.includes(" ") ? "No spaces allowed" : "") }),
//         field("action", "Action", { options: [["allow", "Allow"], ["deny", "Deny"]], value: "allow" }),
//         field("rules", "Rules", { lines: 8, code: true, hint: "HCL or JSON" }),
//         field("local", "Only in this datacenter", { checkbox: true }),
//       ],
//       action: "Save",
//       submit: async (values) => { await send("PUT", …, values); close(); },   // thrown errors are shown
//       cancel: close,
//     })
import { fill, h, uid } from "../dom.js";
import { guard } from "../editing/guard.js";
import { mayDiscard } from "./dialog.js";
import { toast } from "./toast.js";

/** Return a field for `form`. `suggestions`: autocomplete values. */
export function field(name, label, options = {}) {
  const { value, hint, required, check, options: choices, lines, code, checkbox, suggestions, type = "text" } = options;
  const id = uid(name);
  const [hintId, errorId, listId] = [`${id}-hint`, `${id}-error`, `${id}-list`];
  const common = {
    id,
    name,
    class: code ? "code" : null,
    "aria-describedby": `${hint ? `${hintId} ` : ""}${errorId}`,
    "aria-required": required ? "true" : null,
    spellcheck: "false",
    autocomplete: "off",
  };
  let input;
  if (choices) {
    input = h("select", common, choices.map(([key, text]) => h("option", { value: key, selected: key === value }, text)));
  } else if (lines) {
    input = h("textarea", { ...common, rows: lines, dir: code ? "ltr" : "auto", value });
  } else if (checkbox) {
    input = h("input", { ...common, type: "checkbox", checked: value === true });
  } else {
    input = h("input", { ...common, type, value, dir: "auto", list: suggestions ? listId : null });
  }
  const problem = h("p", { class: "problem", id: errorId, "aria-live": "polite" });
  const read = () => (checkbox ? input.checked : input.value);
  const showError = (text) => {
    fill(problem, text);
    input.setAttribute("aria-invalid", text ? "true" : "false");
    return !text;
  };
  const error = () => (required && !String(read()).trim() ? `${label} is required.` : (check?.(read()) ?? ""));
  const valid = () => showError(error());
  input.addEventListener("change", valid);
  input.addEventListener("input", () => problem.hasChildNodes() && valid());
  const caption = h("label", { for: id }, label, !required && !checkbox && !choices && h("span", { class: "faint" }, " optional"));
  const element = h(
    "div",
    { class: checkbox ? "field check" : "field" },
    checkbox ? [input, caption] : [caption, input],
    hint && h("p", { class: "hint", id: hintId }, hint),
    suggestions && h("datalist", { id: listId }, suggestions.map((one) => h("option", { value: one }))),
    problem,
  );
  return { name, element, input, read, valid, error, showError };
}

/** Return a field that shows a few `options` as a row of radio buttons. */
export function choice(name, label, { options, value, hint }) {
  const group = uid(name);
  const inputs = options.map(([key]) => h("input", { type: "radio", name: group, value: key, checked: key === value }));
  const element = h(
    "fieldset",
    { class: "field", "aria-describedby": hint ? `${group}-hint` : null },
    h("legend", {}, label),
    h("div", {}, h("div", { class: "choice" }, options.map(([, text], n) => h("label", {}, inputs[n], text)))),
    hint && h("p", { class: "hint", id: `${group}-hint` }, hint),
  );
  return { name, element, input: inputs[0], read: () => inputs.find((one) => one.checked)?.value, valid: () => true };
}

/**
 * Return a form's element. `submit` gets the values by name; an error it throws is shown above the buttons, like `scope`,
 * a `scopeNote`. `edited` returns whether there are unsaved changes; by default, whether a field has changed.
 */
export function form({ fields, action, submit, cancel, scope, edited, danger = false }) {
  const typed = () => JSON.stringify(fields.map((one) => one.read()));
  const initial = typed();
  const problem = h("p", { class: "problem", role: "alert" });
  const button = h("button", { class: `button ${danger ? "danger" : "primary"}`, type: "submit" }, action);
  const onSubmit = async (event) => {
    event.preventDefault();
    const invalid = fields.filter((one) => !one.valid());
    fill(problem);
    if (invalid.length) return invalid[0].input.focus();
    button.ariaDisabled = true; // a disabled button would lose the focus
    try {
      await submit(Object.fromEntries(fields.map((one) => [one.name, one.read()])));
    } catch (error) {
      if (element.isConnected) fill(problem, error.message).scrollIntoView({ block: "nearest" });
      else toast(`${action} failed: ${error.message}`, "bad"); // the user has left
    } finally {
      button.ariaDisabled = null;
    }
  };
  async function onCancel() {
    if (await mayDiscard(element.parentNode)) cancel();
  }
  const element = h(
    "form",
    { class: "form", novalidate: true, onsubmit: onSubmit },
    fields.map((one) => one.element),
    scope,
    problem,
    h("div", { class: "actions" }, cancel && h("button", { class: "button", type: "button", onclick: onCancel }, "Cancel"), button),
  );
  guard(element, edited ?? (() => typed() !== initial));
  return element;
}
