// The field that edits a configuration entry, as a form or as JSON. Both views edit the same JSON text.
import { evaluate, get } from "../api.js";
import { h } from "../dom.js";
import { checkedText, parsed } from "../editing/checked.js";
import { choice } from "../parts/form.js";
import { toast } from "../parts/toast.js";
import { FORMS } from "./forms/index.js";
import { entryForm } from "./forms/render.js";
import { KINDS } from "./kinds.js";

export const RENAMED = "Kind and Name cannot be changed. To use another name, create a new entry.";

export const toJson = (entry) => JSON.stringify(entry, null, 2);

const HEADS = new Map([["kind", "Kind"], ["name", "Name"]]);

/** Parse an entry as the CLI does: `Kind` and `Name` may be in any case, and a fixed name may be omitted. Throws like `parsed`. */
export function parsedEntry(text) {
  const entry = Object.fromEntries(Object.entries(parsed(text)).map(([key, value]) => [HEADS.get(key.toLowerCase()) ?? key, value]));
  if (Object.hasOwn(KINDS, entry.Kind) && KINDS[entry.Kind].name) entry.Name ||= KINDS[entry.Kind].name;
  return entry;
}

/** Have the server validate an entry, and return its warnings. `stored`: the `{kind, name}` that it must keep. */
async function validate(text, stored) {
  const entry = parsedEntry(text);
  if (stored && (entry.Kind !== stored.kind || entry.Name !== stored.name)) throw new Error(RENAMED);
  if (!entry.Name) throw Object.assign(new Error("The entry needs a Name."), { status: 0 }); // the user has only just started
  const batch = [{ ConfigEntry: entry }];
  try {
    await evaluate("/v1/batch/check", batch);
  } catch (error) {
    throw Object.assign(error, { message: error.message.replace(/^change 0: /, "") });
  }
  const prefix = `${entry.Kind} '${entry.Name}': `;
  const warnings = await evaluate("/v1/batch/warnings", batch).then(({ data }) => data, (error) => [`It could not be checked for warnings: ${error.message}`]);
  return { text: "The server accepts this entry.", warnings: warnings.map((one) => (one.startsWith(prefix) ? one.slice(prefix.length) : one)) };
}

/** Return the names to suggest, and a promise that they are loaded. Without permission, there are none. */
function knownNames(signal) {
  const known = { services: [], entries: [] };
  const load = (path, keep) => get(path, { signal, quiet: true }).then(keep, () => {});
  known.loaded = Promise.all([
    load("/v1/catalog/services", (found) => (known.services = Object.keys(found).filter((name) => !name.endsWith("-sidecar-proxy")))),
    load("/v1/config/", (found) => (known.entries = found)),
  ]);
  return known;
}

/** Return the field for `form`. `stored` is `{kind, name}`, or null for a new entry. */
export function entryField(signal, stored) {
  const known = knownNames(signal);
  const json = checkedText({ label: "Entry", hint: "JSON, in the format of lictor config write", validate: validateFields });
  const form = entryForm({ known, stored, changed: (entry) => json.edit(toJson(entry)), showJson: () => (show("json"), json.input.focus()) });
  const views = choice("view", "Edit as", { options: [["form", "Form"], ["json", "JSON"]], value: "form" });
  views.element.classList.add("views");
  views.element.addEventListener("change", () => show(views.read()));
  let preferred = "form";
  let hasForm = false;

  /** The form also rejects values that the server accepts and ignores. */
  async function validateFields(text) {
    const result = await validate(text, stored);
    const error = !form.element.hidden && form.error();
    if (error) throw new Error(error);
    return result;
  }

  /** Show the text in the preferred view. Text that is not an entry of a kind with a form can only be shown as JSON. */
  function update({ reset = false } = {}) {
    let entry = null;
    try {
      entry = parsedEntry(json.read());
      hasForm = FORMS.has(entry.Kind);
    } catch {
      // the validation result explains the syntax error
    }
    const asForm = Boolean(entry) && hasForm && preferred === "form";
    if (reset && entry && hasForm) form.reset(FORMS.get(entry.Kind).controls, entry);
    if (asForm) form.show(FORMS.get(entry.Kind).controls, entry);
    form.element.hidden = !asForm;
    json.element.hidden = asForm;
    views.element.hidden = !hasForm;
    views.element.querySelector(`[value=${asForm ? "form" : "json"}]`).checked = true;
  }

  function show(view) {
    preferred = view;
    update();
    json.check();
    if (view === "form" && form.element.hidden) toast("Fix the JSON before you switch to the form.", "bad");
  }

  views.element.hidden = json.element.hidden = true; // until there is an entry to show
  const field = {
    known,
    element: h("div", { class: "form" }, views.element, form.element, json.element),
    verdict: json.verdict,
    jsonInput: json.input,
    read: json.read,
    /** Replace the text. `typing`: wait for a pause before validating it. */
    load(text, { typing = false } = {}) {
      json[typing ? "edit" : "load"](text);
      update({ reset: !typing });
    },
    valid() {
      field.input = form.element.hidden ? undefined : form.invalid();
      return !field.input;
    },
  };
  return field;
}
