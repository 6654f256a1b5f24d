// The key browser: a folder's keys and subfolders, with a recursive search.
import { read, send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { fill, h } from "../dom.js";
import { NOT_LOADED, gapOfRow } from "../gaps.js";
import { operationIds, undoForecast } from "../history/deletion.js";
import { folderHistoryButton } from "../history/list.js";
import { badge } from "../parts/badge.js";
import { confirm } from "../parts/dialog.js";
import { figure, figureText } from "../parts/figure.js";
import { count, plural } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { empty } from "../parts/states.js";
import { foundText, table } from "../parts/table.js";
import { toast } from "../parts/toast.js";
import { crumbs, folderLink, folderOf, keyLink, ofKey } from "./names.js";

const fold = (text) => text.normalize("NFKC").toLowerCase();
/** How many keys one request deletes. The history undoes all the requests together. */
const BATCH_SIZE = 500;

function shownName(relative, isFound) {
  if (!relative) return "(the folder's own key)";
  return isFound ? relative : relative.replace(/(.)\/$/, "$1");
}

/** A token that sees a key also sees its lock, but a folder may have hidden keys. */
function lockCell({ folder, locks, locksGap }) {
  const gap = folder ? locksGap : gapOfRow(locksGap);
  if (!locks || gap?.isFailure) return gap && figure(gap, 0);
  return badge(figureText(gap, locks, () => (folder ? `${count(locks)} locked` : "Locked")), "note");
}

export async function browse(page, folder) {
  const asked = new URLSearchParams(location.search);
  let names = null;
  let gap = null;
  const locked = new Set();
  let locksGap = NOT_LOADED;
  let following = null;
  let deep = null; // whether the names are those of everything below, or of this folder

  const input = h("input", {
    type: "search", placeholder: "Search keys", "aria-label": folder ? "Search keys in this folder and below" : "Search keys",
    value: asked.get("q") ?? "", dir: "auto", spellcheck: "false", autocomplete: "off", data: { search: "" }, oninput: searched,
    onkeydown(event) {
      if (event.key !== "ArrowDown") return;
      event.preventDefault();
      list.element.querySelector("tbody a")?.focus();
    },
  });
  const found = h("p", { class: "found", role: "status" });
  const list = table({
    label: "Keys",
    search: false,
    columns: [
      { title: "Key", cell: (row) => h("span", { class: "entry" }, icon(row.folder ? "folder" : "file"), h("span", { dir: "auto" }, row.shown)), sort: (row) => `${row.folder ? 0 : 1}${row.shown}` },
      { title: "Lock", cell: lockCell, sort: (row) => -row.locks },
    ],
    key: (row) => row.name,
    text: (row) => row.name,
    open: (row) => (row.folder ? folderLink(row.name) : keyLink(row.name)),
    empty() {
      if (input.value.trim() && !gap) return h("p", { class: "nothing" }, "No key matches.");
      if (folder) return empty(gap, "This folder is empty", "A folder exists only while it contains keys.");
      return empty(gap, "No keys yet", "Keys hold configuration and locks for your programs: ", h("code", {}, "lictor kv put app/timeout 5s"));
    },
  });
  page.title(
    "Keys",
    folder && folderHistoryButton(`key/${folder}`),
    folder && h("button", { class: "button quiet-danger", type: "button", onclick: () => removeFolder(page, folder).catch((error) => toast(error.message, "bad")) }, icon("remove"), "Delete folder"),
    h("a", { class: "button primary", href: `/ui/keys?${new URLSearchParams({ new: folder })}` }, icon("add"), "New key"),
  );
  page.root.append(h("div", { class: "list" }, h("div", { class: "bar" }, crumbs(folder), h("div", { class: "search" }, icon("search"), input), found), list.element));

  function draw() {
    if (!names) return;
    const words = fold(input.value).split(/\s+/).filter(Boolean);
    const shown = names
      .filter((name) => words.every((word) => fold(name.slice(folder.length)).includes(word)))
      .map((name) => ({ name, folder: !words.length && name !== folder && name.endsWith("/"), shown: shownName(name.slice(folder.length), words.length > 0), locksGap }));
    const locks = [...locked];
    for (const row of shown) row.locks = row.folder ? locks.filter((key) => key.startsWith(row.name)).length : Number(locked.has(row.name));
    fill(found, words.length > 0 && foundText(gap, shown.length));
    list.update(shown, gap);
  }

  function searched() {
    const query = new URLSearchParams(location.search);
    if (input.value) query.set("q", input.value);
    else query.delete("q");
    history.replaceState(history.state, "", `/ui/keys${query.size ? `?${query}` : ""}`);
    if (Boolean(input.value.trim()) !== deep) watch();
    else draw();
  }

  /** Watch the names in this folder or, during a search, all names under it. */
  function watch() {
    following?.abort();
    following = new AbortController();
    const signal = AbortSignal.any([page.signal, following.signal]);
    deep = Boolean(input.value.trim());
    const draws = (data, latestGap) => {
      names = data ?? [];
      gap = latestGap;
      draw();
    };
    return page.follow(`${ofKey(folder)}?keys${deep ? "" : "&separator=/"}`, draws, { missing: true, signal });
  }

  const lock = (rows, latestGap) => {
    locksGap = latestGap;
    locked.clear();
    for (const row of rows) locked.add(row.Key);
    draw();
  };
  await Promise.all([watch(), page.follow("/v1/internal/ui/locks", lock)]);
}

/** Delete exactly the keys that the user confirms. One that is created meanwhile stays. */
async function removeFolder(page, folder) {
  const { data, gap } = await read(`${ofKey(folder)}?keys`, { missing: true });
  const keys = data ?? [];
  if (!keys.length) throw new Error(gap?.text ?? `The folder ${folder} has no keys.`);
  const effect = [`${plural(keys.length, "key")} in it will be deleted. Their locks will be released.`, gap && ` ${gap.text} Any other key stays.`, ` ${await undoForecast({ prefix: `key/${folder}` })}`];
  if (!(await confirm(`Delete the folder ${folder}?`, effect, "Delete", { danger: true, scope: scopeNote(false) }))) return;
  for (const [n, id] of operationIds(Math.ceil(keys.length / BATCH_SIZE)).entries()) {
    const done = n * BATCH_SIZE;
    const batch = keys.slice(done, done + BATCH_SIZE).map((Key) => ({ Verb: "delete", KV: { Key } }));
    await send("PUT", "/v1/batch", batch, { id }).catch((error) => {
      throw new Error(done ? `Only ${count(done)} of ${plural(keys.length, "key")} were deleted: ${error.message}` : error.message);
    });
  }
  toast(`${plural(keys.length, "key")} in ${folder} deleted`);
  page.go(folderLink(folderOf(folder)));
}
