// The editor for a new or existing key: its value, flags and lock.
import { get, path, send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { fill, h } from "../dom.js";
import { draft } from "../editing/draft.js";
import { badge } from "../parts/badge.js";
import { field, form } from "../parts/form.js";
import { count, plural } from "../parts/format.js";
import { operationIds } from "../history/deletion.js";
import { historyButton } from "../history/list.js";
import { toast } from "../parts/toast.js";
import { crumbs, folderLink, folderOf, keyLink, ofKey } from "./names.js";
import { toBase64, valueField } from "./value.js";

/** The input starts with the folder's name, which alone is no name for a key. */
const badName = (name) => (name.trim().endsWith("/") ? "A key cannot end with a slash." : "");

/** Show a key or, if `key` is empty, the form for a new key in `folder`. */
export async function edit(page, key, folder = "") {
  const name = field("name", "Key", { value: folder, required: true, check: badName, hint: "Slashes create folders: app/web/timeout" });
  const value = valueField(() => {});
  const flags = field("flags", "Flags", { value: "0", hint: "A number for your programs to use" });
  const lock = h("div", {});
  const facts = h("dl", { class: "terms" });
  value.element.dataset.name = key.slice(folderOf(key).length);

  const mine = draft({
    what: "key",
    id: key,
    content: (row) => [row.Value ?? "", String(row.Flags)],
    current: () => [value.read() ? toBase64(value.read()) : value.input.value, flags.read().trim() || "0", ...(key ? [] : [name.read()])],
    load(row) {
      value.load(row?.Value);
      flags.input.value = String(row?.Flags ?? 0);
    },
  });

  const write = (to) => send("PUT", `${ofKey(to)}?${new URLSearchParams({ cas: mine.index(), flags: flags.read().trim() || 0 })}`, new Blob([value.read()]));

  async function create() {
    const typed = name.read().trim();
    const to = folder && typed.startsWith(folder) ? typed : typed.replace(/^\/+/, ""); // as `lictor kv put` does
    if (!(await write(to))) throw new Error("A key with this name already exists.");
    toast(`Key ${to} created`);
    page.go(keyLink(to), { replace: true });
  }

  const save = () =>
    mine.save(`Key ${key}`, async () => {
      if (!(await write(key))) throw new Error("Someone else has changed this key. See above.");
    });

  const remove = mine.deleteButton({
    name: () => key,
    object: () => `key/${key}`,
    effect: (row) => (row.Session ? "A session holds its lock, so an application may be using it." : "Applications will no longer be able to read it."),
    scope: () => scopeNote(false),
    write: (row) => send("DELETE", `${ofKey(key)}?cas=${row.ModifyIndex}`, undefined, { id: operationIds(1)[0] }),
    then: () => page.go(folderLink(folderOf(key))),
  });

  page.title(key ? key.slice(folderOf(key).length) : "New key", key && [historyButton(() => `key/${key}`), remove]);
  const element = form({
    fields: [...(key ? [] : [name]), { name: "value", ...value }, flags],
    action: key ? "Save" : "Create",
    scope: scopeNote(false),
    submit: key ? save : create,
    edited: mine.edited,
    cancel: () => page.go(folderLink(folderOf(key || folder))),
  });
  const card = h("section", { class: "card" }, element);
  page.root.append(crumbs(key || folder), mine.frame(key ? h("div", { class: "editor" }, card, h("aside", { class: "card facts", "aria-label": "About this key" }, lock, facts)) : card));

  if (!key) {
    value.load("");
    mine.accept();
    name.input.focus();
    name.input.setSelectionRange(folder.length, folder.length);
    return;
  }

  function tell(row, gap) {
    const term = (label, text) => [h("dt", {}, label), h("dd", {}, text)];
    fill(facts, row && [term("Changed at index", count(row.ModifyIndex)), term("Created at index", count(row.CreateIndex)), term("Lock acquired", plural(row.LockIndex, "time"))]);
    if (gap?.isFailure) return fill(lock, h("h2", {}, "Lock unknown"), h("p", { class: "hint" }, gap.text));
    if (!row?.Session) return fill(lock, h("h2", {}, "Not locked"), h("p", { class: "hint" }, "A session can lock a key, to give one application exclusive access to a resource."));
    fill(lock, h("h2", {}, badge("Locked", "note")), holder(row.Session, page.signal));
  }

  await page.follow(
    ofKey(key),
    (rows, gap) => {
      const row = rows?.[0] ?? null;
      mine.arrives(row);
      tell(row, gap);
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
