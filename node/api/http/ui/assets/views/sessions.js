// The sessions view: each session's locks and checks, and a button to destroy it.
import { path, read, send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { h, patch } from "../dom.js";
import { NOT_LOADED } from "../gaps.js";
import { keyLink } from "../keys/names.js";
import { badge } from "../parts/badge.js";
import { dialog } from "../parts/dialog.js";
import { figure } from "../parts/figure.js";
import { form } from "../parts/form.js";
import { count, plural } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { empty } from "../parts/states.js";
import { table } from "../parts/table.js";
import { toast } from "../parts/toast.js";

const LOCKS = "/v1/internal/ui/locks";
const KEYS_SHOWN = 50;
const checksOf = (row) => [...(row.NodeChecks ?? []), ...(row.ServiceChecks ?? []).map((one) => one.ID)];

/** Return the `keys` that a session holds now, and their `gap`. */
async function locksOf({ ID }) {
  const { data, gap } = await read(LOCKS);
  return { keys: data.filter((row) => row.Session === ID).map((row) => row.Key), gap };
}

function describeKeys(keys) {
  if (!keys.length) return h("span", { class: "faint" }, "nothing");
  return h("span", { dir: "auto" }, keys.length > 1 ? plural(keys.length, "key") : keys[0]);
}

function describeLocks({ keys, gap }) {
  if (keys.length) return `Holds ${gap ? "at least " : ""}${plural(keys.length, "key")}`;
  return gap ? "It may hold keys that you cannot see" : "Holds no locks";
}

function describeEnd({ Behavior }, { keys, gap }) {
  const fate = `will be ${Behavior === "delete" ? "deleted" : "released"}, and another program may take over.`;
  if (!keys.length && !gap) return "It holds no locks.";
  return [keys.length > 0 && `${plural(keys.length, "key")} it holds ${fate} `, gap && `It may hold keys that you cannot see. They ${fate} ${gap.text}`];
}

export async function show(page) {
  let sessions = null;
  let held = new Map(); // the keys that each session has locked
  let opened = null;
  let sessionsGap = NOT_LOADED;
  let locksGap = NOT_LOADED;

  page.title("Sessions");
  const list = table({
    label: "Sessions",
    columns: [
      { title: "Session", cell: (row) => [row.Name && h("span", { dir: "auto" }, row.Name), h("code", { class: row.Name ? "under-name" : null }, row.ID)], sort: (row) => row.Name || row.ID },
      { title: "Holds", cell: (row) => figure(row.gap, row.keys.length, () => describeKeys(row.keys)), sort: (row) => -row.keys.length },
      { title: "Node", cell: (row) => row.Node, sort: (row) => row.Node, wide: true },
      { title: "TTL", cell: (row) => row.TTL || h("span", { class: "faint" }, "none"), wide: true },
      { title: "Keys when it ends", cell: (row) => (row.Behavior === "delete" ? badge("Deleted", "warn") : "Released"), sort: (row) => row.Behavior, wide: true },
    ],
    key: (row) => row.ID,
    text: (row) => [row.Name, row.ID, row.Node, ...row.keys].join(" "),
    open: (row) => () => look(row),
    filters: [["Holding locks", (row) => row.keys.length > 0]],
    empty: (gap) => empty(gap, "No sessions", "A session lets one application hold a lock on a key while the application and its node are healthy: ", h("code", {}, "lictor lock app/leader COMMAND")),
  });
  page.root.append(list.element);

  function look(row) {
    const inside = h("div", { class: "view" });
    opened = { id: row.ID, inside };
    draw();
    dialog(row.Name || "Session", () => inside, { side: true }).then(() => (opened = null));
  }

  function details(row) {
    if (!row) return h("p", {}, sessionsGap ? `This session has ended, or is no longer visible. ${sessionsGap.text}` : "This session has ended.");
    const term = (name, ...text) => [h("dt", {}, name), h("dd", {}, text)];
    const checks = checksOf(row);
    return [
      h("dl", { class: "terms" }, term("ID", h("code", {}, row.ID)), term("Node", row.Node), term("TTL", row.TTL || "none: it does not expire"), term("Depends on", checks.length ? `${checks.length > 1 ? "the checks" : "the check"} ${checks.join(", ")}` : "no check"), term("Lock delay", `${row.LockDelay / 1e9} s`)),
      h("section", {}, h("h3", {}, describeLocks(row)), row.gap && h("p", { class: "hint" }, row.gap.text), h("ul", { class: "sides" }, row.keys.slice(0, KEYS_SHOWN).map((key) => h("li", {}, h("a", { href: keyLink(key), dir: "auto" }, key)))), row.keys.length > KEYS_SHOWN && h("p", { class: "hint" }, `and ${count(row.keys.length - KEYS_SHOWN)} more`)),
      h("div", {}, h("button", { class: "button quiet-danger", type: "button", onclick: () => end(row).catch((error) => toast(error.message, "bad")) }, icon("remove"), "End this session")),
    ];
  }

  async function end(row) {
    let named = await locksOf(row);
    const effect = h("p", {}, describeEnd(row, named));
    return dialog("End this session?", (close) => [
      effect,
      h("p", {}, "This cannot be undone."),
      form({
        fields: [],
        action: "End session",
        danger: true,
        scope: scopeNote(false),
        cancel: close,
        submit: async () => {
          const before = named;
          named = await locksOf(row);
          patch(effect, describeEnd(row, named));
          if (JSON.stringify(named) !== JSON.stringify(before)) throw new Error("Its locks have changed meanwhile. Check them, and confirm again.");
          await send("PUT", path`/v1/session/destroy/${row.ID}`);
          toast(`Session ${row.Name || row.ID} ended`);
          close();
          if (opened?.id === row.ID) opened.inside.closest("dialog").close();
        },
      }),
    ]);
  }

  function draw() {
    if (!sessions) return;
    const rows = sessions.map((row) => ({ ...row, keys: held.get(row.ID) ?? [], gap: locksGap }));
    list.update(rows, sessionsGap, locksGap);
    if (opened) patch(opened.inside, details(rows.find((one) => one.ID === opened.id)));
  }

  await Promise.all([
    page.follow("/v1/session/list", (rows, gap) => {
      sessionsGap = gap;
      sessions = rows;
      draw();
    }),
    page.follow(LOCKS, (rows, gap) => {
      locksGap = gap;
      held = Map.groupBy(rows, (row) => row.Session);
      for (const [id, keys] of held) held.set(id, keys.map((row) => row.Key));
      draw();
    }),
  ]);
}
