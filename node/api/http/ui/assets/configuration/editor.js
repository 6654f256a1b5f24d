// The pages that create and edit a configuration entry.
import { path, send } from "../api.js";
import { scopeNote, setScope } from "../datacenters/scope.js";
import { fill, h } from "../dom.js";
import { breadcrumbs } from "../editing/breadcrumbs.js";
import { draft } from "../editing/draft.js";
import { confirm } from "../parts/dialog.js";
import { field, form } from "../parts/form.js";
import { historyButton } from "../history/list.js";
import { confirmEntry } from "../intentions/enforcement.js";
import { toast } from "../parts/toast.js";
import { RENAMED, entryField, parsedEntry, toJson } from "./entry.js";
import { FORMS } from "./forms/index.js";
import { write } from "./forms/paths.js";
import { KINDS, deletionEffect, editable, entryLink, isGlobalKind, template } from "./kinds.js";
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

/** Return valid JSON in the editor's own layout, so that spacing is no change. */
function normalized(text) {
  try {
    return toJson(parsedEntry(text));
  } catch {
    return text;
  }
}

/** Show an entry. */
export async function edit(page, kind, name) {
  const editor = entryField(page.signal, { kind, name });
  const side = h("aside", { class: "card facts" }, about(kind));
  const written = (row) => toJson(editable(row));
  const mine = draft({ what: "entry", id: `${kind}/${name}`, content: (row) => [written(row)], current: () => [normalized(editor.read())], load: (row) => editor.load(written(row)) });

  async function store(entry) {
    const index = mine.index();
    const replaced = mine.row()?.ModifyIndex === index ? mine.row() : null;
    if (replaced && FORMS.has(kind) && !(await confirmRemovals(editable(replaced), entry))) return false;
    if (!(await send("PUT", `/v1/config?cas=${index}&refuse-stars`, entry))) throw new Error("Someone else has changed this entry. See above.");
    confirmEntry(`${labelOf(kind)} ${name}`, kind, name, replaced);
    return true;
  }

  async function save() {
    const entry = parsedEntry(editor.read());
    if (entry.Kind !== kind || entry.Name !== name) throw new Error(RENAMED);
    await mine.save(`${labelOf(kind)} ${name}`, () => store(entry));
    if (mine.edited() || !KINDS[kind]?.secrets.length) return;
    const shown = parsedEntry(editor.read());
    for (const secret of KINDS[kind].secrets) write(shown, secret, "");
    editor.load(toJson(shown));
    mine.accept();
  }

  const remove = mine.deleteButton({
    noun: `${kind} entry`,
    name: () => name,
    object: () => `${kind}/${name}`,
    effect: () => deletionEffect(kind),
    scope: () => scopeNote(isGlobalKind(kind)),
    write: (row) => send("DELETE", path`/v1/config/${kind}/${name}?cas=${row.ModifyIndex}`),
    then(row) {
      confirmEntry(`${labelOf(kind)} ${name}`, kind, name, row);
      page.go(LIST);
    },
  });

  page.title(name, historyButton(() => `${kind}/${name}`), remove);
  const element = form({ fields: [editor], action: "Save", scope: scopeNote(isGlobalKind(kind)), submit: save, edited: mine.edited, cancel: () => page.go(LIST) });
  page.root.append(breadcrumbs([[LIST, "Configuration"]], `${labelOf(kind)} ${name}`), mine.frame(layout(element, editor, side)));
  await page.follow(
    path`/v1/config/${kind}/${name}`,
    (row) => {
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
  let shownKind = initial;
  let adoptedName = "";
  const edited = () => isEdited() || (!name.element.hidden && name.read().trim() !== "");

  function loadTemplate(options) {
    const [Kind, Name] = [kind.read(), name.read().trim()];
    untouched = toJson({ Kind, Name, ...(FORMS.get(Kind)?.fresh?.(Name, query) ?? template(Kind, Name)) });
    editor.load(untouched, options);
  }

  async function chooseKind() {
    if (!isEdited() || (await confirm("Start over with another kind?", "What you have entered will be lost.", "Start over"))) kindChanged();
    else kind.input.value = shownKind;
  }

  function kindChanged() {
    showKind();
    loadTemplate();
  }

  function showKind() {
    shownKind = kind.read();
    const only = KINDS[kind.read()].name; // some kinds have a fixed name
    if (only || name.element.hidden) name.input.value = only;
    name.element.hidden = Boolean(only);
    fill(name.element.querySelector(".hint"), FORMS.get(kind.read())?.nameHint);
    fill(side, about(kind.read()));
    setScope(scope, isGlobalKind(kind.read()));
  }

  /** Take the kind and the name from a pasted entry, unless the user has typed a name. */
  function jsonChanged() {
    if (name.read() !== adoptedName && !name.element.hidden) return;
    try {
      const { Kind, Name = "" } = parsedEntry(editor.read());
      if (Object.hasOwn(KINDS, Kind)) kind.input.value = Kind;
      showKind();
      name.input.value = adoptedName = Name;
    } catch {
      // the validation result explains the syntax error
    }
  }

  function nameChanged() {
    if (!isEdited()) return loadTemplate({ typing: true });
    try {
      return editor.load(toJson({ ...parsedEntry(editor.read()), Name: name.read().trim() }), { typing: true });
    } catch {
      return undefined; // leave invalid JSON unchanged
    }
  }

  async function save() {
    const entry = parsedEntry(editor.read());
    for (const [label, chosen, written] of [["kind", kind.read(), entry.Kind], ["name", name.read().trim(), entry.Name]]) {
      if (chosen !== written) throw new Error(`The ${label} above is ${chosen}, but the JSON has ${written ?? "none"}. Make them the same.`);
    }
    if (!(await send("PUT", "/v1/config?cas=0&refuse-stars", entry))) throw new Error(`The ${entry.Kind} entry ${entry.Name} already exists.`);
    toast(`${labelOf(entry.Kind)} ${entry.Name} created`);
    confirmEntry(`${labelOf(entry.Kind)} ${entry.Name}`, entry.Kind, entry.Name);
    page.go(entryLink(entry.Kind, entry.Name), { replace: true });
  }

  page.title("New configuration entry");
  const element = form({ fields: [kind, name, editor], action: "Create", scope, submit: save, edited, cancel: () => page.go(LIST) });
  kind.input.addEventListener("change", chooseKind);
  name.input.addEventListener("input", nameChanged);
  editor.jsonInput.addEventListener("input", jsonChanged);
  page.root.append(breadcrumbs([[LIST, "Configuration"]], "New entry"), layout(element, editor, side));
  kindChanged();
  await editor.known.loaded;
  fill(name.element.querySelector("datalist"), editor.known.services.map((one) => h("option", { value: one })));
}

const layout = (element, editor, side) => h("div", { class: "editor wide-side" }, h("section", { class: "card" }, element), h("div", { class: "beside-text" }, editor.verdict, side));
