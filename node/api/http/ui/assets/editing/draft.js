// Tracks a user's edits to a row that others may change concurrently.
//
//     const mine = draft({ what: "key", load: (row) => …, content: (row) => [row.Value, row.Flags], current: () => […] });
//     page.root.append(mine.element);          // reports a conflict, and lets the user choose a version
//     page.follow(…, mine.arrives);            // the current row; null if there is none
//     page.unsaved = mine.edited;
//     await send("PUT", `…?cas=${mine.index()}`, …);    // fails if there is a change that the user has not seen
//     mine.saved();
import { fill, h } from "../dom.js";
import { icon } from "../parts/icon.js";

/**
 * Return a draft. `load` fills the fields from a row. `content` extracts a row's editable values, and `current`
 * returns the same values from the fields. `what` is the noun used in messages.
 */
export function draft({ what, load, content, current }) {
  const element = h("div", { class: "changed", role: "status", hidden: true });
  let seen; // the version that the user's edits are based on; null: there was none
  let now; // the current row
  let own; // the saved values, until their update arrives
  const text = (row) => JSON.stringify(row ? content(row) : null);

  function settle(row) {
    seen = row;
    element.hidden = true;
  }

  function ask() {
    element.hidden = false;
    if (!now) seen = null;
    fill(
      element,
      icon("warning"),
      h("p", {}, now ? `Someone else has changed this ${what} since you started editing.` : `Someone else has deleted this ${what}. Saving will recreate it.`),
      now && h("button", { class: "button small", type: "button", onclick: () => (load(now), settle(now)) }, "Show the change"),
      now && h("button", { class: "button small", type: "button", onclick: () => settle(now) }, "Keep my version"),
    );
  }

  return {
    element,
    /** The ModifyIndex that the row must still have; 0 means that it must not exist. */
    index: () => seen?.ModifyIndex ?? 0,
    /** Whether the fields have unsaved changes. */
    edited() {
      const mine = JSON.stringify(current());
      return Boolean(seen) && mine !== text(seen) && mine !== own;
    },
    /** The row's current state in the cluster; undefined until the first update. */
    row: () => now,
    /** Mark the fields as saved. The next update is their stored form. */
    saved() {
      if (now && now.ModifyIndex !== seen?.ModifyIndex) {
        load(now);
        settle(now);
      } else own = JSON.stringify(current());
    },
    arrives(row) {
      const first = now === undefined;
      const mine = JSON.stringify(current());
      now = row;
      if (row && own === mine) {
        own = undefined;
        load(row);
        return settle(row);
      }
      if (!first && (text(row) === text(seen) || text(row) === mine)) return settle(row);
      if (!first && (!row || mine !== text(seen))) return ask();
      load(row);
      settle(row);
    },
  };
}
