// The lines of a history list, with what each offers when it is opened.
import { get, path } from "../api.js";
import { selected as selectedDatacenter } from "../datacenters/selected.js";
import { fill, h } from "../dom.js";
import { badge } from "../parts/badge.js";
import { count, plural } from "../parts/format.js";
import { actor, author } from "./audit.js";
import { isElection, sharedName, sizeOf } from "./bursts.js";
import { actionBadge, changeCells, line, objectCell, sentenceCell, values } from "./change.js";
import { describeLoss } from "./deletion.js";
import { offerRestore, offerUndo } from "./undo.js";

const FOLDED_SHOWN = 100;
const CLOCK = new Intl.DateTimeFormat("en", { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });

export const clock = (time) => h("time", { datetime: time }, CLOCK.format(new Date(time)));
export const hint = (...text) => h("p", { class: "faint" }, text);
const whoAndWhen = ({ Actor, Time }) => [h("span", { class: "who faint", dir: "auto" }, author(Actor)), clock(Time)];
const idOf = (entry) => entry.ID || entry.Index;
const origin = (entry) => [hint("Write ", h("code", {}, idOf(entry)), " by ", actor(entry.Actor)), entry.Lost && hint(describeLoss(entry.Lost, entry.LostCount))];

/** Return a group's lines. `list` has `onWritten`, `isTimeline`, and the `folder` whose history this is, if any. */
export const linesOf = ({ entries, isFolded, isCut }, list) => (isFolded ? [foldedLine(entries, isCut, list)] : newestFirst(entries[0]).map((change) => changeLine(entries[0], change, list)));

const newestFirst = (entry) => (isElection(entry) ? entry.Changes.toReversed() : entry.Changes);

function action(list, label, offer) {
  return h("button", { class: "button small", type: "button", onclick: async () => (await offer()) && list.onWritten() }, label);
}

const restoreFolder = (list, id) => list.folder && id && action(list, "Restore this version of the folder", () => offerRestore({ prefix: list.folder }, id));

function changeLine(entry, change, list) {
  const { Object: object, Action, CanUndo, ID } = change;
  const hasOthers = entry.HasOthers || sizeOf([entry]) > 1;
  const isVersion = ID && object.startsWith("key/") && Action !== "deleted" && !change.Withheld;
  const cells = list.isTimeline ? [sentenceCell(change), actionBadge(change)] : changeCells(change);
  return line([cells, whoAndWhen({ ...entry, Time: change.Time || entry.Time })], () => [
    list.isTimeline && hint(h("code", { dir: "auto" }, object)),
    object.startsWith("event/") ? loadedPayload(change) : loadedValues(change),
    origin(entry),
    hasOthers && hint("The same write has changed other objects too."),
    h(
      "div", { class: "actions" },
      CanUndo && action(list, "Undo this change", () => offerUndo(ID, object)),
      entry.CanUndo && (hasOthers || !ID) && action(list, "Undo the whole write", () => offerUndo(idOf(entry))),
      isVersion && action(list, "Restore this version", () => offerRestore({ objects: [object] }, ID)),
      restoreFolder(list, ID),
    ),
  ]);
}

/** A list has no values, so that no secret reaches the browser unasked. */
function loadedValues(change) {
  if (!change.ID) return values(change);
  const element = h("div", {}, hint("Loading…"));
  const query = new URLSearchParams({ object: change.Object, before: parseInt(change.ID) + 1, limit: 1 });
  const isSame = (one) => ["ID", "Object", "Node", "Instance"].every((name) => one[name] === change[name]);
  get(`/v1/history?${query}`, { quiet: true }).then(
    ({ Entries }) => fill(element, values(Entries[0]?.Changes.find(isSame) ?? change)),
    (error) => fill(element, hint(error.message)),
  );
  return element;
}

/** The history has no payloads. The agent has those of the latest events that are addressed to it. */
function loadedPayload(change) {
  if (selectedDatacenter) return hint(`The payload appears only in the UI of an agent in ${selectedDatacenter}.`);
  const element = h("div", {}, hint("Loading…"));
  get(path`/v1/event/list?name=${change.Object.slice("event/".length)}`, { quiet: true }).then(
    (events) => fill(element, payloadOf(events.find((one) => one.LTime === parseInt(change.ID)))),
    (error) => fill(element, hint(error.message)),
  );
  return element;
}

function payloadOf(event) {
  if (!event) return hint("This agent does not have the payload: the event is too old, or was for other nodes.");
  if (!event.Payload) return hint("The event has no payload.");
  const bytes = Uint8Array.from(atob(event.Payload), (one) => one.charCodeAt(0));
  return h("p", {}, "Payload: ", h("code", { dir: "auto" }, new TextDecoder().decode(bytes)));
}

/** `isCut`: whether the burst may have begun before the oldest entry. */
function foldedLine(entries, isCut, list) {
  const [newest, oldest] = [entries[0], entries.at(-1)];
  const name = sharedName(entries);
  const size = sizeOf(entries);
  const isBurst = entries.length > 1;
  const isExact = name && !newest.Omitted;
  const remark = isBurst ? `in ${plural(entries.length, "write")}` : `${isExact ? "" : "and others, "}in one write`;
  const subject = list.isTimeline ? sentenceCell(newest.Changes[0], `with other changes, in ${plural(entries.length, "write")}`) : objectCell(isExact ? name : newest.Changes[0].Object, remark);
  const cells = [subject, badge(`${count(size)}${isCut ? "+" : ""} changes`, "plain"), whoAndWhen(newest)];
  return line(cells, () => {
    const shown = entries.flatMap((entry) => entry.Changes.map((change) => [entry, change])).slice(0, FOLDED_SHOWN);
    const justBefore = new Date(Date.parse(oldest.Time) - 1).toISOString();
    const objects = [...new Set(entries.flatMap((entry) => entry.Changes.map((change) => change.Object)))];
    const canRestore = isBurst && !isCut && oldest.ID && entries.some((entry) => entry.CanUndo);
    return [
      isBurst ? hint("Since ", clock(oldest.Time), " by ", actor(oldest.Actor), isCut && ". It continues on the next page.") : origin(newest),
      h(
        "div", { class: "actions" },
        canRestore && action(list, "Restore to before these changes", () => offerRestore({ objects }, justBefore)),
        !isBurst && newest.CanUndo && action(list, "Undo the whole write", () => offerUndo(idOf(newest))),
        restoreFolder(list, newest.ID),
      ),
      h("ol", { class: "lines" }, shown.map(([entry, change]) => changeLine(entry, change, list))),
      size > shown.length && hint(`and ${count(size - shown.length)} more. Search for an object to find it.`),
    ];
  });
}
