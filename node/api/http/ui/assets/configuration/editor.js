// The pages that create and edit a configuration entry.
import { path, send } from "../api.js";
import { isGlobalKind, scopeNote, setScope } from "../datacenters/scope.js";
import { go } from "../app.js";
import { fill, h } from "../dom.js";
import { breadcrumbs } from "../editing/breadcrumbs.js";
import { parsed } from "../editing/checked.js";
import { draft } from "../editing/draft.js";
import { confirm } from "../parts/dialog.js";
import { field, form } from "../parts/form.js";
import { historyButton } from "../history/list.js";
import { icon } from "../parts/icon.js";
import { toast } from "../parts/toast.js";
import { RENAMED, entryField, toJson } from "./entry.js";
import { FORMS } from "./forms/index.js";
import { write } from "./forms/paths.js";
import { KINDS, editable, entryLink, template } from "./kinds.js";
import { confirmRemovals } from "./removals.js";

const LIST = "/ui/configuration";

const labelOf = (kind) => KINDS[kind]?.label ?? kind;

const about = (kind) => [
  h("h2", {}, labelOf(kind)),
  h("p", { class: "hint" }, KINDS[kind]?.description),
  h("dl", { class: "fields" }, Object.entries(KINDS[kind]?.fields ?? {}).map(([name, text]) => [h("dt", {}, h("code", {}, name)), h("dd", {}, text)])),
];

/** Return the distinct messages of an entry's `Status`, which the server computes. */
function statusOf(row) {
  const messages = [...new Set(row?.Status?.Conditions?.map((condition) => condition.Message))];
  return messages.length > 0 && [h("h2", {}, "Status"), h("ul", { class: "hint" }, messages.map((text) => h("li", { dir: "auto" }, text)))];
}

/** Show an entry. */
export async function edit(page, kind, name) {
  const editor = entryField(page.signal, { kind, name });
  const side = h("aside", { class: "card facts" }, about(kind));
  const written = (row) => toJson(editable(row));
  const mine = draft({ what: "entry", content: (row) => [written(row)], current: () => [editor.read()], load: (row) => row && editor.load(written(row)) });
  page.unsaved = mine.edited;

  async function save() {
    const entry = parsed(editor.read());
    if (entry.Kind !== kind || entry.Name !== name) throw new Error(RENAMED);
    const index = mine.index();
    const replacesStored = FORMS.has(kind) && mine.row()?.ModifyIndex === index;
    if (replacesStored && !(await confirmRemovals(editable(mine.row()), entry))) return;
    if (!(await send("PUT", `/v1/config?cas=${index}`, entry))) throw new Error("Someone else has changed this entry. See above.");
    toast(`${labelOf(kind)} ${name} saved`);
    if (KINDS[kind]?.secrets.length) {
      for (const secret of KINDS[kind].secrets) write(entry, secret, "");
      editor.load(toJson(entry));
    }
    mine.saved();
  }

  async function remove() {
    const what = kind === "service-intentions" ? "All intentions with this service as their destination will be deleted." : "The remaining entries and the defaults will apply instead.";
    if (!(await confirm(`Delete the ${kind} entry ${name}?`, what, "Delete", { danger: true, scope: scopeNote(isGlobalKind(kind)) }))) return;
    try {
      await send("DELETE", path`/v1/config/${kind}/${name}`);
      toast(`${labelOf(kind)} ${name} deleted`);
      go(LIST);
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  page.title(name, historyButton(() => `${kind}/${name}`), h("button", { class: "button quiet-danger", type: "button", onclick: remove }, icon("remove"), "Delete"));
  const element = form({ fields: [editor], action: "Save", scope: scopeNote(isGlobalKind(kind)), submit: save, cancel: () => go(LIST) });
  layOut(page, [breadcrumbs([[LIST, "Configuration"]], `${labelOf(kind)} ${name}`), mine.element], element, editor, side);
  await page.follow(
    path`/v1/config/${kind}/${name}`,
    (row) => {
      if (!row && !mine.row()) throw Object.assign(new Error(`There is no ${kind} entry ${name}.`), { status: 404 });
      mine.arrives(row);
      fill(side, about(kind), statusOf(row));
    },
    { missing: true },
  );
}

/** Show the form for a new entry. `query` has its kind as `new`, and may have a route's `gateway`. */
export async function create(page, query) {
  const editor = entryField(page.signal, null);
  const initial = Object.hasOwn(KINDS, query.get("new")) ? query.get("new") : "service-defaults";
  const kind = field("kind", "Kind", { options: Object.entries(KINDS).map(([key, one]) => [key, one.label]), value: initial });
  const name = field("name", "Name", { required: true, suggestions: [], value: "", hint: " " });
  const side = h("aside", { class: "card facts" });
  let untouched = ""; // the template that was last loaded
  const scope = scopeNote(true);
  const isEdited = () => editor.read() !== untouched;
  let isSaved = false;
  page.unsaved = () => !isSaved && (isEdited() || (!name.element.hidden && name.read().trim() !== ""));

  function loadTemplate(options) {
    const [Kind, Name] = [kind.read(), name.read().trim()];
    untouched = toJson({ Kind, Name, ...(FORMS.get(Kind)?.fresh?.(Name, query) ?? template(Kind, Name)) });
    editor.load(untouched, options);
  }

  function kindChanged() {
    const only = KINDS[kind.read()].name; // some kinds have a fixed name
    if (only || name.element.hidden) name.input.value = only;
    name.element.hidden = Boolean(only);
    fill(name.element.querySelector(".hint"), FORMS.get(kind.read())?.nameHint);
    fill(side, about(kind.read()));
    setScope(scope, isGlobalKind(kind.read()));
    loadTemplate();
  }

  function nameChanged() {
    if (!isEdited()) return loadTemplate({ typing: true });
    try {
      return editor.load(toJson({ ...parsed(editor.read()), Name: name.read().trim() }), { typing: true });
    } catch {
      return undefined; // leave invalid JSON unchanged
    }
  }

  async function save() {
    const entry = parsed(editor.read());
    if (!(await send("PUT", "/v1/config?cas=0", entry))) throw new Error(`The ${entry.Kind} entry ${entry.Name} already exists.`);
    isSaved = true;
    toast(`${labelOf(entry.Kind)} ${entry.Name} created`);
    go(entryLink(entry.Kind, entry.Name), { replace: true });
  }

  page.title("New configuration entry");
  const element = form({ fields: [kind, name, editor], action: "Create", scope, submit: save, cancel: () => go(LIST) });
  kind.input.addEventListener("change", kindChanged);
  name.input.addEventListener("input", nameChanged);
  editor.element.addEventListener("input", () => setScope(scope, isGlobalKind(/"Kind":\s*"([^"]*)"/.exec(editor.read())?.[1]))); // the JSON may name another kind
  layOut(page, [breadcrumbs([[LIST, "Configuration"]], "New entry")], element, editor, side);
  kindChanged();
  await editor.known.loaded;
  fill(name.element.querySelector("datalist"), editor.known.services.map((one) => h("option", { value: one })));
}

function layOut(page, above, element, editor, side) {
  page.root.append(...above, h("div", { class: "editor wide-side" }, h("section", { class: "card" }, element), h("div", { class: "beside-text" }, editor.verdict, side)));
}
