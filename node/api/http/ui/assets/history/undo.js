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

const isKey = (change) => change.Object.startsWith("key/");

/** Offer to undo a write, or one `object` of it. Return a promise of whether that was done. */
export const offerUndo = (id, object) => offer(object ? `Undo the change of ${object}?` : `Undo write ${id}?`, ["Undo", "Undone"], `/v1/history/undo/${id}`, object ? { object } : {});

/** Like `offerUndo`, to return an `object` or a `prefix` `to` a time or a write. */
export const offerRestore = (selection, to) => offer(`Restore ${selection.object ?? selection.prefix}?`, ["Restore", "Restored"], "/v1/history/restore", { ...selection, to });

function offer(title, [verb, done], path, params) {
  return dialog(title, (close) => {
    async function submit({ Reviewed, ObstacleCount }) {
      await send("PUT", `${path}?${new URLSearchParams({ ...params, reviewed: Reviewed, partial: ObstacleCount > 0 })}`);
      toast(done);
      close(true);
    }
    const body = h("div", { class: "changes" }, h("p", { class: "faint" }, "Comparing the history with the current state…"));
    get(`${path}?${new URLSearchParams(params)}`).then(
      (plan) => fill(body, content(plan, verb, () => submit(plan), close)),
      (error) => fill(body, h("p", { role: "alert" }, error.message)),
    );
    return body;
  });
}

function content({ Changes, Obstacles, ObstacleCount, Skipped = [], SkippedCount = 0, Created, Updated, Deleted, Restricted }, verb, submit, cancel) {
  const total = Created + Updated + Deleted;
  if (!total && !ObstacleCount && !SkippedCount) return h("p", {}, "Nothing to do: the objects are already as they were then.");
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
