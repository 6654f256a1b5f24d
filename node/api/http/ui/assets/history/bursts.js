// Folds the entries of the history into groups, each of which takes one line.
import { author } from "./audit.js";

/** Fewer changes are not folded. */
const CHANGES_MIN = 4;
const PAUSE_MS_MAX = 10000;

/** A change's kind and, for a key, its top folder. */
const areaOf = ({ Object: id }) => /^key\/[^/]*\/|^[^/]*\//.exec(id)[0];
const isLarge = (entry) => sizeOf([entry]) >= CHANGES_MIN;
/** An election is never folded. */
export const isElection = (entry) => entry.Changes[0].Object.startsWith("raft/");

export const sizeOf = (entries) => entries.reduce((sum, { Changes, Omitted }) => sum + Changes.length + Omitted, 0);

/** Return `{ entries, isFolded }` for each large write, each burst of small ones by one author in one area, and each other write. */
function groupsOf(entries) {
  const runs = [];
  for (const entry of entries) {
    const later = runs.at(-1)?.at(-1);
    if (later && continues(later, entry)) runs.at(-1).push(entry);
    else runs.push([entry]);
  }
  return runs.flatMap((run) => (sizeOf(run) >= CHANGES_MIN && !isElection(run[0]) ? [{ entries: run, isFolded: true }] : run.map((entry) => ({ entries: [entry], isFolded: false }))));
}

/** Like `groupsOf`, but leave the `kept` groups as they are, even if their bursts have continued. */
export function groupsAround(entries, kept) {
  const keptByIndex = new Map(kept.flatMap((group) => group.entries.map((entry) => [entry.Index, group])));
  const groups = [];
  let others = [];
  for (const entry of entries) {
    const group = keptByIndex.get(entry.Index);
    if (group) groups.push(...groupsOf(others), group);
    others = group ? [] : others.concat(entry);
  }
  return [...new Set([...groups, ...groupsOf(others)])];
}

function continues(later, entry) {
  const areas = new Set([...later.Changes, ...entry.Changes].map(areaOf));
  return !isLarge(later) && !isLarge(entry) && areas.size === 1 && author(later.Actor) === author(entry.Actor) && Date.parse(later.Time) - Date.parse(entry.Time) <= PAUSE_MS_MAX;
}

/** Return the name that all changes have, or else the folder that they share; it may be empty. */
export function sharedName(entries) {
  const names = entries.flatMap(({ Changes }) => Changes.map((one) => one.Object)).sort();
  const [first, last] = [names[0], names.at(-1)];
  if (first === last) return first;
  let length = 0;
  while (first[length] === last[length]) length++;
  return first.slice(0, first.lastIndexOf("/", length - 1) + 1).slice(0, length);
}
