// One change from the history or from an undo's plan, with its diff.
import { h } from "../dom.js";
import { badge } from "../parts/badge.js";

const TONES = { created: "good", registered: "good", passing: "good", promoted: "good", deleted: "bad", critical: "bad", "rolled-back": "bad", deregistered: "plain", warning: "warn", paused: "warn", restored: "warn" };
const WITHHELD = { purged: "Its values were purged.", "private-key": "A value with a private key is never kept.", "too-large": "Its values do not fit into this list." };
const LINE_TAGS = { "-": "del", "+": "ins", " ": "code" };

/** Return a change. `label` is the word for its action. */
export function change({ Object: id, Action, Diff, Withheld, Node, Instance, Detail }, label = Action) {
  return h(
    "div", { class: "change" },
    h("p", { class: "what" }, badge(label[0].toUpperCase() + label.slice(1).replace("-", " "), TONES[Action] ?? "note"), h("code", { dir: "auto" }, id), Instance && h("span", { class: "faint" }, `${Instance} on ${Node}`)),
    Detail && h("p", { dir: "auto" }, Detail),
    Diff.length > 0 && h("div", {}, Diff.map((line) => h(LINE_TAGS[line[0]], {}, line.slice(2)))),
    WITHHELD[Withheld] && h("p", { class: "faint" }, WITHHELD[Withheld]),
  );
}
