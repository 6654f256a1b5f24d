// Tracks a user's edits to a row that others may change concurrently.
//
//     const mine = draft({ what: "key", load: (row) => …, content: (row) => [row.Value, row.Flags], current: () => […] });
//     page.root.append(mine.frame(form({ …, edited: mine.edited })));
//     page.follow(…, mine.arrives);            // the current row; null if there is none. For a new row: mine.accept()
//     await mine.save("Key a", () => send("PUT", `…?cas=${mine.index()}`, …));    // fails if there is a change that the user has not seen
import { fill, h } from "../dom.js";
import { undoForecast } from "../history/deletion.js";
import { confirm } from "../parts/dialog.js";
import { icon } from "../parts/icon.js";
import { toast } from "../parts/toast.js";

/**
 * Return a draft. `load` fills the fields from a row. `content` extracts a row's editable values, and `current`
 * returns the same values from the fields. `what` is the noun used in messages, and `id` the row's name or ID.
 */
export function draft({ what, id, load, content, current, recreates = "Saving will recreate it." }) {
  const conflict = h("div", { class: "changed", role: "status", hidden: true });
  const frame = h("div", { class: "view", hidden: true }, conflict); // until there is something to edit
  let seen; // the version that the user's edits are based on; null: there was none
  let now; // the current row
  let unedited; // the fields as they were loaded or saved
  const text = (row) => JSON.stringify(row ? content(row) : null);
  const typed = () => JSON.stringify(current());
  const edited = () => unedited !== undefined && typed() !== unedited;

  function settle(row, fields = unedited) {
    seen = row;
    unedited = fields;
    conflict.hidden = true;
    frame.hidden = false;
  }

  function take(row) {
    load(row);
    settle(row, typed());
  }

  function ask() {
    conflict.hidden = false;
    if (!now) seen = null;
    fill(
      conflict,
      icon("warning"),
      h("p", {}, now ? `Someone else has changed this ${what} since you started editing. Showing the change discards your edits.` : `Someone else has deleted this ${what}. ${recreates}`),
      now && h("button", { class: "button small", type: "button", onclick: () => take(now) }, "Show the change"),
      now && h("button", { class: "button small", type: "button", onclick: () => settle(now, text(now)) }, "Keep my version"),
    );
  }

  function arrives(row) {
    if (!row && now === undefined) throw Object.assign(new Error(`There is no ${what} ${id}.`), { status: 404 });
    now = row;
    if (!row) ask();
    else if (text(row) === text(seen)) settle(row);
    else if (!edited()) take(row);
    else if ([typed(), unedited].includes(text(row))) settle(row, text(row));
    else ask();
  }

  /** Delete the version that the user confirms. See `deleteButton`. */
  async function remove({ noun = what, name, object, effect, scope, write, then }) {
    const row = now;
    if (!row) throw new Error(`There is no such ${what} to delete.`);
    const text = `${effect(row)} ${await undoForecast({ object: object(row) })}`;
    if (!(await confirm(`Delete the ${noun} ${name(row)}?`, text, "Delete", { danger: true, scope: scope(row) }))) return;
    if (!(await write(row))) throw new Error(`The ${what} was not deleted, because someone else has changed it meanwhile.`);
    toast(`${what[0].toUpperCase()}${what.slice(1)} ${name(row)} deleted`);
    then(row);
  }

  return {
    arrives,
    /** Whether the fields have unsaved changes. */
    edited,
    /** Return an element with these children, which appears once the row has loaded, and reports conflicts. */
    frame(...children) {
      frame.append(...children);
      return frame;
    },
    /** Take the fields as they are for unedited: those of a new row, or those that were cleared after a save. */
    accept: () => settle(seen ?? null, typed()),
    /** The ModifyIndex that the row must still have; 0 means that it must not exist. */
    index: () => seen?.ModifyIndex ?? 0,
    /** The row's current state in the cluster; undefined until the first update. */
    row: () => now,
    /** Save with `write`, unless nothing has changed. `write` throws an error, or returns false if the user has cancelled. */
    async save(name, write) {
      if (seen && !edited()) return toast(`${name} is already saved: nothing has changed`);
      const sent = typed();
      if ((await write()) === false) return;
      unedited = sent;
      if (now) arrives(now);
      toast(`${name} saved`);
    },
    /** Return a button that deletes the row. Each option but `noun` is a function of the row; `write` returns false if that has changed. `object`: its `KIND/NAME` in the history. */
    deleteButton: (options) =>
      h("button", { class: "button quiet-danger", type: "button", onclick: () => remove(options).catch((error) => toast(error.message, "bad")) }, icon("remove"), "Delete"),
  };
}
