// The history as a list that keeps itself up to date: in its own view, in an object's side panel, and as a timeline.
import { get } from "../api.js";
import { arrange, h, patch } from "../dom.js";
import { badge } from "../parts/badge.js";
import { dialog } from "../parts/dialog.js";
import { icon } from "../parts/icon.js";
import { auditButton } from "./audit.js";
import { groupsAround } from "./bursts.js";
import { clock, hint, linesOf } from "./lines.js";

const REFRESH_MS = 5000;
const REFRESH_MS_MAX = 60000;
/** A slow search is repeated less often, so that an open page takes about this share of a server's time. */
const LOAD_MAX = 0.02;
/** A page has this many groups, as far as one response has them. */
const GROUPS_MAX = 50;
const ENTRIES_MAX = 1000;

/**
 * Return the changes that match the `filters` of /v1/history, the newest first. It stops updating with `signal`.
 * `pageLink` returns the URL of the page before an index; without it, the list pages in place. `folder` and `isTimeline`: see `linesOf`.
 */
export function historyList(filters, signal, { pageLink, folder, isTimeline, limit = ENTRIES_MAX, before: firstBefore = "" } = {}) {
  const lines = h("ol", { class: "lines", "aria-label": "Changes" });
  const footer = h("div", { class: "changes" }, hint("Loading…"));
  const list = { folder, isTimeline, onWritten: refresh };
  let before = firstBefore;
  let drawn = new Map();
  let shown = "";
  let timer;

  async function refresh() {
    const started = performance.now();
    const asked = before;
    const query = new URLSearchParams([...new URLSearchParams(filters), ["limit", limit], ["brief", ""], ["before", before]]);
    const result = !document.hidden && (await get(`/v1/history?${query}`, { quiet: true, signal }).catch((error) => error.message));
    if (result && asked === before) draw(result);
    clearTimeout(timer);
    if (!signal.aborted) timer = setTimeout(refresh, Math.min(REFRESH_MS_MAX, Math.max(REFRESH_MS, (performance.now() - started) / LOAD_MAX)));
  }

  function draw(result) {
    const mark = JSON.stringify(result);
    if (mark === shown || signal.aborted) return; // keeps selected text
    shown = mark;
    if (typeof result === "string") return patch(footer, hint(result));
    const { Entries, More, NextBefore, Gaps, KeepsValues, Restricted } = result;
    const opened = [...drawn.values()].filter(({ items }) => items.some((item) => item.querySelector("details[open]"))).map(({ group }) => group);
    const groups = groupsAround(Entries, opened);
    if (More && groups.at(-1)?.entries.length > 1 && !opened.includes(groups.at(-1))) groups.at(-1).isCut = true;
    const next = groups[GROUPS_MAX]?.entries[0];
    const older = next ? next.Index + 1 : NextBefore;
    drawLines(groups.slice(0, GROUPS_MAX));
    patch(
      footer,
      !Entries.length && hint(Restricted ? "No visible change matches." : "The history has no change that matches."),
      Restricted && hint("Your token does not see the changes to objects for which it lacks read access."),
      Gaps.filter(({ Until }) => !next || Date.parse(Until) >= Date.parse(next.Time)).map(gap),
      (before || older > 0) && h("div", { class: "actions" }, before && pageButton("Newest", ""), older > 0 && pageButton("Older", older)),
      !KeepsValues && hint("This cluster keeps no old values. For diffs and undo, turn on the new default ", h("code", {}, "history-values"), "."),
    );
  }

  /** Lines that are open or unchanged stay in place, and so keep the focus. */
  function drawLines(groups) {
    const keyed = groups.map((group) => [JSON.stringify(group), group]);
    drawn = new Map(keyed.map(([key, group]) => [key, drawn.get(key) ?? { group, items: linesOf(group, list) }]));
    const wanted = [...drawn.values()].flatMap(({ items }) => items);
    for (const item of [...lines.children]) if (!wanted.includes(item)) item.remove();
    arrange(lines, wanted);
  }

  function pageButton(label, index) {
    if (pageLink) return h("a", { class: "button", href: pageLink(index) }, label);
    const onclick = () => {
      before = index;
      refresh();
    };
    return h("button", { class: "button", type: "button", onclick }, label);
  }

  signal.addEventListener("abort", () => clearTimeout(timer));
  refresh();
  return h("div", { class: "changes" }, lines, footer);
}

const gap = ({ Since, Until, Reason }) => hint(badge("Gap", "warn"), " Changes ", Since ? ["between ", clock(Since), " and "] : "before ", clock(Until), ` may be missing: ${Reason}.`);

/** Return a card with the changes that match `filters`, below an optional `chart`. */
export const timeline = (page, filters, chart) =>
  h("section", { class: "card" }, h("h2", {}, "Timeline"), chart, h("div", { class: "scrolls", tabindex: 0, role: "group", "aria-label": "Timeline" }, historyList(filters, page.signal, { isTimeline: true, limit: GROUPS_MAX })));

/** Return a button that shows the history of an object. `id` returns its `KIND/NAME`. */
export const historyButton = (id) => panelButton((signal, object = id()) => [h("div", { class: "with-action" }, h("code", {}, object), auditButton(() => object)), historyList({ object }, signal, { limit: GROUPS_MAX })]);

/** Return a button that shows the history of the keys with a prefix, such as `key/app/`. */
export const folderHistoryButton = (prefix) => panelButton((signal) => [h("p", {}, h("code", { dir: "auto" }, prefix)), historyList({ prefix }, signal, { folder: prefix })]);

function panelButton(content) {
  async function show() {
    const open = new AbortController();
    await dialog("History", () => content(open.signal), { side: true });
    open.abort();
  }
  return h("button", { class: "button", type: "button", onclick: show }, icon("history"), "History");
}
