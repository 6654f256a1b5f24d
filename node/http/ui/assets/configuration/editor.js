// The JSON editor for a configuration entry. A new entry starts from its kind's template.
import { get, path, send } from "../api.js";
import { go } from "../app.js";
import { fill, h } from "../dom.js";
import { checkedText, parsed } from "../editing/checked.js";
import { draft } from "../editing/draft.js";
import { breadcrumbs } from "../editing/breadcrumbs.js";
import { confirm } from "../parts/dialog.js";
import { field, form } from "../parts/form.js";
import { icon } from "../parts/icon.js";
import { toast } from "../parts/toast.js";
import { KINDS, entryLink, shown, template } from "./kinds.js";

const LIST = "/ui/configuration";
const KEPT = "Kind and Name cannot be changed. To use another name, create a new entry.";

/** Remove the batch prefix from the server's error message. */
const plain = (error) => Object.assign(error, { message: error.message.replace(/^change 0: /, "") });

function textField(given) {
  return checkedText({
    label: "Entry",
    hint: "JSON, in the format of lictor config write",
    async validate(text) {
      const entry = parsed(text);
      if (given && (entry.Kind !== given.kind || entry.Name !== given.name)) throw new Error(KEPT);
      if (!entry.Name) throw Object.assign(new Error("The entry needs a Name."), { status: 0 }); // the user has only just started
      try {
        await send("PUT", "/v1/batch/check", [{ ConfigEntry: entry }]);
      } catch (error) {
        throw plain(error);
      }
      return "The server accepts this entry.";
    },
  });
}

const about = (kind) => [
  h("h2", {}, KINDS[kind]?.label ?? kind),
  h("p", { class: "hint" }, KINDS[kind]?.what),
  h("dl", { class: "fields" }, Object.entries(KINDS[kind]?.fields ?? {}).map(([name, text]) => [h("dt", {}, h("code", {}, name)), h("dd", {}, text)])),
];

/** Show an entry. */
export async function edit(page, kind, name) {
  const text = textField({ kind, name });
  const written = (row) => JSON.stringify(shown(row), null, 2);
  const mine = draft({ what: "entry", content: (row) => [written(row)], current: () => [text.read()], load: (row) => row && text.load(written(row)) });
  page.unsaved = mine.edited;

  async function save() {
    const entry = parsed(text.read());
    if (entry.Kind !== kind || entry.Name !== name) throw new Error(KEPT);
    if (!(await send("PUT", `/v1/config?cas=${mine.index()}`, entry))) throw new Error("Someone else has changed this entry. See above.");
    toast(`${KINDS[kind]?.label ?? kind} ${name} saved`);
    mine.saved();
  }

  async function remove() {
    const what = kind === "service-intentions" ? "All intentions with this service as their destination will be deleted." : "The remaining entries and the defaults will apply instead.";
    if (!(await confirm(`Delete the ${kind} entry ${name}?`, what, "Delete", { danger: true }))) return;
    try {
      await send("DELETE", path`/v1/config/${kind}/${name}`);
      toast(`${KINDS[kind]?.label ?? kind} ${name} deleted`);
      go(LIST);
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  page.title(name, h("button", { class: "button quiet-danger", type: "button", onclick: remove }, icon("remove"), "Delete"));
  const element = form({ fields: [text], action: "Save", submit: save, cancel: () => go(LIST) });
  lay(page, [breadcrumbs([[LIST, "Configuration"]], `${KINDS[kind]?.label ?? kind} ${name}`), mine.element], element, text, h("aside", { class: "card facts" }, about(kind)));
  await page.follow(
    path`/v1/config/${kind}/${name}`,
    (row) => {
      if (!row && !mine.row()) throw Object.assign(new Error(`There is no ${kind} entry ${name}.`), { status: 404 });
      mine.arrives(row);
    },
    { missing: true },
  );
}

/** Show the form for a new entry. */
export async function create(page, asked) {
  const text = textField(null);
  const kind = field("kind", "Kind", { options: Object.entries(KINDS).map(([key, one]) => [key, one.label]), value: asked in KINDS ? asked : "service-defaults" });
  const names = [];
  const name = field("name", "Name", { required: true, suggestions: names, value: "" });
  const side = h("aside", { class: "card facts" });
  let made = "";

  /** Load the kind's template, unless the user has already typed something. */
  function begin() {
    const only = KINDS[kind.read()].name; // some kinds have a fixed name
    if (only) name.input.value = only;
    else if (name.element.hidden) name.input.value = "";
    name.element.hidden = Boolean(only);
    const fresh = template(kind.read(), name.read().trim());
    if (!text.read() || text.read() === made) text.load((made = fresh));
    else {
      try {
        text.load((made = JSON.stringify({ ...parsed(text.read()), Name: name.read().trim() }, null, 2)));
      } catch {
        text.check(); // leave invalid JSON unchanged
      }
    }
    fill(side, about(kind.read()));
  }

  async function save() {
    const entry = parsed(text.read());
    if (!(await send("PUT", "/v1/config?cas=0", entry))) throw new Error(`The ${entry.Kind} entry ${entry.Name} already exists.`);
    toast(`${KINDS[entry.Kind]?.label ?? entry.Kind} ${entry.Name} created`);
    go(entryLink(entry.Kind, entry.Name), { replace: true });
  }

  page.title("New configuration entry");
  const element = form({ fields: [kind, name, text], action: "Create", submit: save, cancel: () => go(LIST) });
  kind.input.addEventListener("change", () => {
    text.input.value = "";
    begin();
  });
  name.input.addEventListener("change", begin);
  lay(page, [breadcrumbs([[LIST, "Configuration"]], "New entry")], element, text, side);
  begin();
  const known = await get("/v1/catalog/services", { signal: page.signal, quiet: true }).catch(() => ({}));
  fill(name.element.querySelector("datalist"), Object.keys(known).map((one) => h("option", { value: one })));
}

function lay(page, above, element, text, side) {
  page.root.append(...above, h("div", { class: "editor wide-side" }, h("section", { class: "card" }, element), h("div", { class: "beside-text" }, text.verdict, side)));
}
