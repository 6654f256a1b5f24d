// The editor for a new or existing key: its value, flags and lock.
import { get, path, send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { go } from "../app.js";
import { fill, h } from "../dom.js";
import { draft } from "../editing/draft.js";
import { badge } from "../parts/badge.js";
import { confirm } from "../parts/dialog.js";
import { field, form } from "../parts/form.js";
import { count, plural } from "../parts/format.js";
import { historyButton } from "../history/list.js";
import { icon } from "../parts/icon.js";
import { toast } from "../parts/toast.js";
import { crumbs, folderLink, folderOf, keyLink, ofKey } from "./names.js";
import { toBase64, valueField } from "./value.js";

const OWN = "_lictor/";
const FLAGS_MAX = 2n ** 64n - 1n;

const badName = (name) => (name.startsWith(OWN) ? `Keys under ${OWN} are reserved for Lictor.` : name.endsWith("/") ? "A key cannot end with a slash." : "");
const badFlags = (text) => (/^\d{0,20}$/.test(text) && BigInt(text || 0) <= FLAGS_MAX ? "" : "Flags must be an integer from 0 to 2⁶⁴ − 1.");

/** Show a key or, if `key` is empty, the form for a new key in `folder`. */
export async function edit(page, key, folder = "") {
  const own = key.startsWith(OWN);
  const name = field("name", "Key", { value: folder, required: true, check: badName, hint: "Slashes create folders: app/web/timeout" });
  const value = valueField(() => {});
  const flags = field("flags", "Flags", { value: "0", check: badFlags, hint: "A number for your programs to use" });
  const lock = h("div", {});
  const facts = h("dl", { class: "terms" });
  value.element.dataset.name = key.slice(folderOf(key).length);

  const mine = draft({
    what: "key",
    content: (row) => [row.Value ?? "", String(row.Flags)],
    current: () => [toBase64(value.read() ?? new Uint8Array([0])), flags.read().trim() || "0"],
    load(row) {
      value.load(row?.Value);
      flags.input.value = String(row?.Flags ?? 0);
    },
  });
  page.unsaved = mine.edited;

  async function save() {
    const to = key || name.read().trim();
    const done = await send("PUT", `${ofKey(to)}?cas=${mine.index()}&flags=${flags.read().trim() || 0}`, new Blob([value.read()]));
    if (!done && !key) throw new Error("A key with this name already exists.");
    if (!done) throw new Error("Someone else has changed this key. See above.");
    toast(key ? `Key ${to} saved` : `Key ${to} created`);
    if (key) mine.saved();
    else go(keyLink(to), { replace: true });
  }

  async function remove() {
    const held = mine.row()?.Session;
    const text = held ? "A session holds its lock, so an application may be using it." : "Applications will no longer be able to read it.";
    if (!(await confirm(`Delete the key ${key}?`, text, "Delete", { danger: true, scope: scopeNote(false) }))) return;
    try {
      await send("DELETE", ofKey(key));
      toast(`Key ${key} deleted`);
      go(folderLink(folderOf(key)));
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  page.title(key ? key.slice(folderOf(key).length) || key : "New key", key && historyButton(() => `key/${key}`), key && !own && h("button", { class: "button quiet-danger", type: "button", onclick: remove }, icon("remove"), "Delete"));
  const element = form({
    fields: [...(key ? [] : [name]), { name: "value", ...value }, flags],
    action: key ? "Save" : "Create",
    scope: scopeNote(false),
    submit: save,
    cancel: () => go(folderLink(folderOf(key || folder))),
  });
  if (own) {
    fill(element.querySelector(".actions"), h("p", { class: "hint" }, "This key is reserved for Lictor and cannot be changed."));
    for (const input of element.querySelectorAll("input, textarea")) input.readOnly = true;
  }
  const card = h("section", { class: "card" }, element);
  page.root.append(crumbs(key || folder), mine.element, key ? h("div", { class: "editor" }, card, h("aside", { class: "card facts", "aria-label": "About this key" }, lock, facts)) : card);

  if (!key) {
    value.load("");
    name.input.focus();
    name.input.setSelectionRange(folder.length, folder.length);
    return;
  }

  function tell(row) {
    const term = (label, text) => [h("dt", {}, label), h("dd", {}, text)];
    fill(facts, row && [term("Changed at index", count(row.ModifyIndex)), term("Created at index", count(row.CreateIndex)), term("Lock acquired", plural(row.LockIndex, "time"))]);
    if (!row?.Session) return fill(lock, h("h2", {}, "Not locked"), h("p", { class: "hint" }, "A session can lock a key, to give one application exclusive access to a resource."));
    fill(lock, h("h2", {}, badge("Locked", "note")), holder(row.Session, page.signal));
  }

  await page.follow(
    ofKey(key),
    (rows) => {
      const row = rows?.[0] ?? null;
      if (!row && !mine.row()) throw Object.assign(new Error(`There is no key ${key}.`), { status: 404 });
      mine.arrives(row);
      tell(row);
    },
    { missing: true },
  );
}

/** Show the session that holds a lock. */
function holder(session, signal) {
  const element = h("p", {}, "by session ", h("a", { href: `/ui/sessions?${new URLSearchParams({ q: session })}` }, h("code", {}, session)));
  get(path`/v1/session/info/${session}`, { signal, quiet: true })
    .then(([found]) => found && element.append(found.Name && ", ", h("b", { dir: "auto" }, found.Name), ` on node ${found.Node}`))
    .catch(() => {});
  return element;
}
