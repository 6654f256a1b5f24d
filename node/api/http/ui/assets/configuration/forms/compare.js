// Compares two versions of an entry. Pure.
import { isObject, isUnset } from "./paths.js";

/** Return the `[path, value]` of each setting in a value. An empty object is a setting. */
function settings(value, path = "") {
  if (isUnset(value)) return [];
  if (Array.isArray(value) && value.some(isObject)) return value.flatMap((item, n) => settings(item, `${path}[${n}]`));
  if (!isObject(value) || !Object.keys(value).length) return [[path, value]];
  return Object.entries(value).flatMap(([key, item]) => settings(item, path ? `${path}.${key}` : key));
}

/** For each item of a list, return the item of its next version that it has become; undefined if it was removed. */
export function counterparts(before, after) {
  const unclaimed = Map.groupBy(after, (item) => JSON.stringify(item));
  const found = before.map((item) => unclaimed.get(JSON.stringify(item))?.shift());
  const describe = (item) => new Set(settings(item).map((one) => JSON.stringify(one)));
  const edited = [...unclaimed.values()].flat().filter(isObject).map((item) => ({ item, has: describe(item) }));
  const candidates = before.flatMap((item, n) => {
    const own = found[n] === undefined && isObject(item) && [...describe(item)];
    return own ? edited.map((other) => ({ n, other, shared: own.filter((one) => other.has.has(one)).length })) : [];
  });
  for (const { n, other } of candidates.sort((a, b) => b.shared - a.shared)) {
    if (found[n] === undefined && !other.taken) [found[n], other.taken] = [other.item, true];
  }
  return found;
}

/** Return the `[path, value]` of each setting that `before` has and `after` lacks. A changed value is not removed. */
export function removedSettings(before, after, path = "") {
  if (isUnset(after)) return settings(before, path);
  if (Array.isArray(before) && Array.isArray(after)) {
    return counterparts(before, after).flatMap((item, n) => removedSettings(before[n], item, `${path}[${n}]`));
  }
  if (!isObject(before) || !isObject(after)) return [];
  return Object.entries(before).flatMap(([key, value]) => removedSettings(value, after[key], path ? `${path}.${key}` : key));
}
