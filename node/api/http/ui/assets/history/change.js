// One line of the history or of a plan. Its values stay folded until it is opened.
import { fill, h } from "../dom.js";
import { badge } from "../parts/badge.js";
import { sentenceOf } from "./sentences.js";

const TONES = { created: "good", registered: "good", passing: "good", promoted: "good", regained: "good", lost: "bad", absent: "bad", revoked: "bad", deleted: "bad", critical: "bad", "rolled-back": "bad", deregistered: "plain", warning: "warn", paused: "warn", restored: "warn" };
const LINE_TAGS = { "-": "del", "+": "ins", " ": "code" };

const capitalized = (text) => text[0].toUpperCase() + text.slice(1);

/** Return a list item. `content` is called when it is first opened. */
export function line(cells, content, { open = false } = {}) {
  const body = h("div", { class: "opened" });
  const ontoggle = () => body.hasChildNodes() || fill(body, content());
  return h("li", {}, h("details", { open, ontoggle }, h("summary", {}, cells), body));
}

/** Return the cell with an object's name, and a `remark` after it. */
export const objectCell = (id, remark) => h("span", { title: id }, h("code", { dir: "auto" }, id), remark && h("span", { class: "faint", dir: "auto" }, ` ${remark}`));

/** Return the cell of a timeline that says what has happened, with a `remark` after it. */
export function sentenceCell(change, remark) {
  const [sentence, detail] = sentenceOf(change);
  const rest = remark ?? detail;
  return h("span", { class: "sentence", title: change.Object }, h("span", { dir: "auto" }, sentence), rest && h("span", { class: "faint", dir: "auto" }, rest));
}

/** Return the badge with a change's action. `label` is the word for it. */
export const actionBadge = (change, label = change.Action) => badge(capitalized(label).replace("-", " "), TONES[change.Action] ?? "note");

/** Return the first cells of a change. */
export const changeCells = (change, label) => [objectCell(change.Object, remarkOf(change)), actionBadge(change, label)];

const remarkOf = ({ Node, Instance, Detail }) => [Instance && `${Instance} on ${Node}`, Detail].filter(Boolean).join(": ");

/** Return a change's diff, and why values are missing. */
export const values = ({ Diff, Note }) => [
  Diff.length > 0 && h("div", { class: "diff" }, Diff.map((text) => h(LINE_TAGS[text[0]], {}, text.slice(2)))),
  Note && h("p", { class: "faint" }, `${capitalized(Note)}.`),
];
