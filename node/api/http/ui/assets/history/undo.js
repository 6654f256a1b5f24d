// The dialog that shows the plan of an undo or a restore, and carries it out.
import { get, send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { fill, h } from "../dom.js";
import { sleep } from "../follow.js";
import { confirmChanges } from "../intentions/enforcement.js";
import { badge } from "../parts/badge.js";
import { dialog } from "../parts/dialog.js";
import { form } from "../parts/form.js";
import { count, plural } from "../parts/format.js";
import { toast } from "../parts/toast.js";
import { changeCells, line, values } from "./change.js";

/** More names would not fit into a URL. */
const OBJECTS_PER_PLAN = 24;
const REFRESH_MS = 3000;
/** A large plan is read less often, so that an open dialog takes about this share of a server's time. */
const LOAD_MAX = 0.1;

const isKey = (change) => change.Object.startsWith("key/");

/** Offer to undo a write, or one `object` of it. Return a promise of whether that was done. */
export const offerUndo = (id, object) => offer(object ? `Undo the change of ${object}?` : `Undo write ${id}?`, ["Undo", "Undone"], [`/v1/history/undo/${id}?${new URLSearchParams(object ? { object } : {})}`]);

/** Like `offerUndo`, to return exactly these `objects`, or those with a `prefix`, `to` a time or a write. */
export function offerRestore({ objects, prefix }, to) {
  const selections = prefix ? [[["prefix", prefix]]] : inParts(objects).map((part) => part.map((id) => ["object", id]));
  const subject = prefix ?? (objects.length > 1 ? plural(objects.length, "object") : objects[0]);
  return offer(`Restore ${subject}?`, ["Restore", "Restored"], selections.map((selection) => `/v1/history/restore?${new URLSearchParams([...selection, ["to", to]])}`));
}

const inParts = (objects) => [...Map.groupBy(objects, (id, n) => Math.floor(n / OBJECTS_PER_PLAN)).values()];

/** `urls`: the parts of the plan. */
async function offer(title, [verb, done], urls) {
  const closing = new AbortController();
  const notice = h("p", { class: "warn-text", role: "alert", hidden: true });
  const body = h("div", { class: "changes" }, h("p", { class: "faint" }, "Comparing the history with the current state…"));
  let shown = "";
  let isWriting = false; // from then on, the plan changes by its own writes

  /** Read the plans, and show them. Return them if the user has seen them before; otherwise null. */
  async function review(close) {
    const plans = await Promise.all(urls.map((url) => get(url, { signal: closing.signal })));
    const plan = combined(plans);
    if (JSON.stringify(plan) === shown) return plans;
    fill(notice, "The plan has changed, because someone has changed its objects. Review it again.").hidden = !shown;
    shown = JSON.stringify(plan);
    fill(body, content(plan, verb, () => submit(close), close));
    return null;
  }

  async function keepCurrent(close) {
    while (!closing.signal.aborted && !isWriting) {
      const started = performance.now();
      await review(close);
      await sleep(Math.max(REFRESH_MS, (performance.now() - started) / LOAD_MAX), closing.signal);
    }
  }

  async function submit(close) {
    const plans = await review(close);
    if (!plans) return;
    isWriting = true;
    const result = combined(await write(urls, plans));
    toast(...describeResult(result, done));
    confirmChanges(done, changesOf(result));
    close(true);
  }

  const isDone = await dialog(title, (close) => {
    keepCurrent(close).catch((error) => closing.signal.aborted || fill(body, h("p", { role: "alert" }, error.message)));
    return [notice, body];
  });
  closing.abort();
  return isDone;
}

/** Carry out the parts of a plan, and return their results. */
async function write(urls, plans) {
  const results = [];
  for (const [n, { Reviewed, ObstacleCount }] of plans.entries()) {
    const result = await send("PUT", `${urls[n]}&${new URLSearchParams({ reviewed: Reviewed, partial: ObstacleCount > 0 })}`).catch((error) => {
      throw new Error(n ? `${error.message}. Earlier parts of the plan were written.` : error.message);
    });
    results.push(result);
  }
  return results;
}

/** A long result lists only its first changes, and the kinds of all. */
function changesOf({ Changes, Kinds, Created, Updated, Deleted }) {
  const listed = Changes.filter((one) => !isKey(one)).map(({ Object: id, Before, After }) => ({ Object: id, Before, After }));
  return Created + Updated + Deleted > Changes.length ? [...listed, ...Kinds.map((kind) => ({ Object: `${kind}/*` }))] : listed;
}

/** Return the text and the tone of a result's message. */
function describeResult({ Created, Updated, Deleted, Obstacles, ObstacleCount, Skipped, SkippedCount, Restricted }, done) {
  const [first] = [...Obstacles, ...Skipped];
  const omitted = ObstacleCount + SkippedCount;
  const exception = first && `${first.Object} (${first.Reason})${omitted > 1 ? ` and ${plural(omitted - 1, "other object")}` : ""}`;
  if (!(Created + Updated + Deleted)) return [`Nothing was changed.${exception ? ` Skipped: ${exception}.` : ""}`, "warn"];
  if (exception) return [`${done}, except for ${exception}.`, "warn"];
  return [Restricted ? `${done}, as far as your token may read` : done, "good"];
}

/** Return the lists and counts of several plans or results as one. */
function combined(parts) {
  const lists = ["Changes", "Obstacles", "Skipped", "Kinds"].map((name) => [name, parts.flatMap((part) => part[name] ?? [])]);
  const counts = ["Created", "Updated", "Deleted", "ObstacleCount", "SkippedCount"].map((name) => [name, parts.reduce((sum, part) => sum + (part[name] ?? 0), 0)]);
  return { ...Object.fromEntries([...lists, ...counts]), Restricted: parts[0].Restricted };
}

function content({ Changes, Obstacles, ObstacleCount, Skipped, SkippedCount, Created, Updated, Deleted, Restricted }, verb, submit, cancel) {
  const total = Created + Updated + Deleted;
  if (!total && !ObstacleCount && !SkippedCount) return h("p", {}, "Nothing to do: the objects are already as they were then.", Restricted && " This covers only what your token may read.");
  const more = (number, text) => number > 0 && h("p", { class: "faint" }, `and ${count(number)} ${text}`);
  return [
    h(
      "div", { class: "changes scrolls", tabindex: 0, role: "group", "aria-label": "Plan" },
      Obstacles.map(({ Object: id, Reason }) => h("p", {}, badge("Cannot revert", "bad"), " ", h("code", { dir: "auto" }, id), `: ${Reason}`)),
      more(ObstacleCount - Obstacles.length, "more that cannot be reverted"),
      Skipped.map(({ Object: id, Reason }) => h("p", {}, badge("Skipped", "warn"), " ", h("code", { dir: "auto" }, id), `: ${Reason}`)),
      more(SkippedCount - Skipped.length, "more that are skipped"),
      h("ol", { class: "lines plan" }, Changes.map((one) => line(changeCells(one, one.Action.replace(/d$/, "")), () => values(one), { open: !isKey(one) }))),
      more(total - Changes.length, "more"),
    ),
    total > 0 && [
      h("p", {}, `${count(Created)} to create, ${count(Updated)} to update, ${count(Deleted)} to delete.`, Restricted && " This covers only what your token may read."),
      form({ fields: [], action: ObstacleCount ? `${verb}, and skip ${plural(ObstacleCount, "obstacle")}` : verb, danger: true, scope: scopeNote(!Changes.every(isKey)), cancel, submit }),
    ],
  ];
}
