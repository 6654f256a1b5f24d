// Remembers the fields that a choice replaces, so that they return when the user goes back.
import { counterparts } from "./compare.js";
import { isObject, read, write } from "./paths.js";

/** Return `{choose, firstChoice, transfer}`. The memory belongs to the objects of an entry, so it moves with list items. */
export function choiceMemory() {
  const byObject = new WeakMap();
  const memoryOf = (object) => byObject.get(object) ?? byObject.set(object, new Map()).get(object);

  /** Pass the memory on to the entry's next version, which was parsed from JSON. */
  function transfer(before, after) {
    if (Array.isArray(before) && Array.isArray(after)) counterparts(before, after).forEach((item, n) => transfer(before[n], item));
    if (!isObject(before) || !isObject(after)) return;
    if (byObject.has(before)) byObject.set(after, byObject.get(before));
    for (const [key, value] of Object.entries(before)) transfer(value, after[key]);
  }

  return {
    transfer,
    /** Return the choice that a select had before the user first changed it. */
    firstChoice: ({ label }, object) => memoryOf(object).get(label),
    /** Change a select. See `restores` in controls.js. */
    choose({ label, path, changed, restores }, object, from, to) {
      const memory = memoryOf(object);
      if (!memory.has(label)) memory.set(label, from);
      const groups = Object.entries({ ...(path && { [path]: String }), ...restores });
      for (const [field, group] of groups) memory.set(`${label}/${field}/${group(from)}`, read(object, field));
      if (path) write(object, path, to);
      changed?.(object, to);
      for (const [field, group] of groups) {
        const key = `${label}/${field}/${group(to)}`;
        if (memory.has(key) && memory.get(key) !== read(object, field)) write(object, field, memory.get(key));
      }
    },
  };
}
