// The dialog that shows the plan of an undo or a restore, and carries it out.
import { get, send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { fill, h } from "../dom.js";
import { badge } from "../parts/badge.js";
import { dialog } from "../parts/dialog.js";
import { form } from "../parts/form.js";
import { count, plural } from "../parts/format.js";
import { toast } from "../parts/toast.js";
import { changeCells, line, values } from "./change.js";

/** More names would not fit into a URL. */
const OBJECTS_PER_PLAN = 24;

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
function offer(title, [verb, done], urls) {
  return dialog(title, (close) => {
    async function submit(plans) {
      const results = [];
      for (const [n, { Reviewed, ObstacleCount }] of plans.entries()) {
        const result = await send("PUT", `${urls[n]}&${new URLSearchParams({ reviewed: Reviewed, partial: ObstacleCount > 0 })}`).catch((error) => {
          throw new Error(n ? `${error.message}. Earlier parts of the plan were written.` : error.message);
        });
        results.push(result);
      }
      const { Created, Updated, Deleted, ObstacleCount } = combined(results);
      if (!(Created + Updated + Deleted)) toast("Nothing was changed.", "warn");
      else if (ObstacleCount) toast(`${done}, except for ${plural(ObstacleCount, "object")}`, "warn");
      else toast(done);
      close(true);
    }
    const body = h("div", { class: "changes" }, h("p", { class: "faint" }, "Comparing the history with the current state…"));
    Promise.all(urls.map((url) => get(url))).then(
      (plans) => fill(body, content(combined(plans), verb, () => submit(plans), close)),
      (error) => fill(body, h("p", { role: "alert" }, error.message)),
    );
    return body;
  });
}

/** Return the lists and counts of several plans or results as one. */
function combined(parts) {
  const lists = ["Changes", "Obstacles", "Skipped"].map((name) => [name, parts.flatMap((part) => part[name] ?? [])]);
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
