// The dialog that shows the plan to undo a write, and carries it out.
import { get, send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { fill, h } from "../dom.js";
import { badge } from "../parts/badge.js";
import { dialog } from "../parts/dialog.js";
import { form } from "../parts/form.js";
import { count, plural } from "../parts/format.js";
import { toast } from "../parts/toast.js";
import { change } from "./change.js";

/** Return a promise of whether the write was undone. */
export function offerUndo(index) {
  return dialog(`Undo write ${index}?`, (close) => {
    const body = h("div", { class: "changes" }, h("p", { class: "faint" }, "Comparing it with the current state…"));
    get(`/v1/history/undo/${index}`).then(
      (plan) => fill(body, content(index, plan, close)),
      (error) => fill(body, h("p", { role: "alert" }, error.message)),
    );
    return body;
  });
}

function content(index, { Changes, Obstacles, ObstacleCount, Created, Updated, Deleted, Restricted }, close) {
  const total = Created + Updated + Deleted;
  if (!total && !ObstacleCount) return h("p", {}, "Nothing to do: its objects are already as they were before.");
  const submit = async () => {
    await send("PUT", `/v1/history/undo/${index}${ObstacleCount ? "?partial" : ""}`);
    toast(`Write ${index} undone`);
    close(true);
  };
  return [
    h(
      "div", { class: "changes scrolls", tabindex: 0, role: "group", "aria-label": "Plan" },
      Obstacles.map(({ Object: id, Reason }) => h("p", {}, badge("Cannot revert", "bad"), " ", h("code", { dir: "auto" }, id), `: ${Reason}`)),
      Changes.map((one) => change(one, one.Action.replace(/d$/, ""))),
    ),
    total > 0 && [
      h("p", {}, `${count(Created)} to create, ${count(Updated)} to update, ${count(Deleted)} to delete.`, Restricted && " This covers only what your token may read."),
      form({ fields: [], action: ObstacleCount ? `Undo, and skip ${plural(ObstacleCount, "object")}` : "Undo", danger: true, scope: scopeNote(Changes.some((one) => !one.Object.startsWith("key/"))), cancel: close, submit }),
    ],
  ];
}
