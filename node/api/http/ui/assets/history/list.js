// The history as a list that keeps itself up to date: in its own view, in an object's side panel, and as a timeline.
import { get } from "../api.js";
import { fill, h } from "../dom.js";
import { badge } from "../parts/badge.js";
import { dialog } from "../parts/dialog.js";
import { count } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { actor, auditButton } from "./audit.js";
import { change } from "./change.js";
import { offerUndo } from "./undo.js";

const REFRESH_MS = 5000;
const REFRESH_MS_MAX = 60000;
/** A slow search is repeated less often, so that an open page takes about this share of a server's time. */
const LOAD_MAX = 0.02;
const CLOCK = new Intl.DateTimeFormat("en", { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });

const clock = (time) => h("time", { datetime: time }, CLOCK.format(new Date(time)));
const hint = (...text) => h("p", { class: "faint" }, text);

/** Return the changes that match the `filters` of /v1/history, the newest first. It stops updating with `signal`. */
export function historyList(filters, signal) {
  const element = h("div", { class: "changes" }, hint("Loading…"));
  let shown = "";
  let timer;

  async function refresh() {
    const started = performance.now();
    if (!document.hidden) draw(await get(`/v1/history?${new URLSearchParams(filters)}`, { quiet: true, signal }).catch((error) => error.message));
    clearTimeout(timer);
    if (!signal.aborted) timer = setTimeout(refresh, Math.min(REFRESH_MS_MAX, Math.max(REFRESH_MS, (performance.now() - started) / LOAD_MAX)));
  }

  function draw(result) {
    const mark = JSON.stringify(result);
    if (mark === shown || signal.aborted) return; // keeps selected text
    shown = mark;
    fill(element, typeof result === "string" ? hint(result) : listing(result, refresh));
  }

  signal.addEventListener("abort", () => clearTimeout(timer));
  refresh();
  return element;
}

function listing({ Entries, More, Gaps, KeepsValues }, onUndone) {
  return [
    Entries.length ? h("ol", { "aria-label": "Changes" }, Entries.map((one) => entry(one, onUndone))) : hint("The history has no change that matches."),
    Gaps.map(({ Since, Until, Reason }) => hint(badge("Gap", "warn"), " Changes ", Since ? ["between ", clock(Since), " and "] : "before ", clock(Until), ` may be missing: ${Reason}.`)),
    More && hint("For older changes, filter the History view, or use ", h("code", {}, "lictor history"), "."),
    !KeepsValues && hint("This cluster keeps no old values. For diffs and undo, turn on the new default ", h("code", {}, "history-values"), "."),
  ];
}

function entry({ Index, Time, Actor, Changes, Omitted, CanUndo }, onUndone) {
  const undo = async () => (await offerUndo(Index)) && onUndone();
  return h(
    "li", {},
    h("div", { class: "with-action" }, hint(clock(Time), ` · write ${Index} by `, actor(Actor)), CanUndo && h("button", { class: "button", type: "button", "aria-label": `Undo write ${Index}`, onclick: undo }, "Undo")),
    Changes.map((one) => change(one)),
    Omitted > 0 && hint(`and ${count(Omitted)} more`),
  );
}

/** Return a card with the changes that match `filters`. */
export const timeline = (page, filters) => h("section", { class: "card" }, h("h2", {}, "Timeline"), h("div", { class: "scrolls", tabindex: 0, role: "group", "aria-label": "Timeline" }, historyList(filters, page.signal)));

/** Return a button that shows the history of an object. `id` returns its `KIND/NAME`. */
export function historyButton(id) {
  async function show() {
    const open = new AbortController();
    const object = id();
    await dialog("History", () => [h("div", { class: "with-action" }, h("code", {}, object), auditButton(() => object)), historyList({ object }, open.signal)], { side: true });
    open.abort();
  }
  return h("button", { class: "button", type: "button", onclick: show }, icon("history"), "History");
}
