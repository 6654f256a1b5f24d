// Updates lists in place, so that focus, text selection and hover survive live updates.
import { arrange, patch } from "../dom.js";

const rendered = new WeakMap();
const signatures = new WeakMap();

/**
 * Make `parent`'s children match `items`. `create(item)` returns `{ element, update }`, and is called again only if
 * the item's `key` changes. `update(item)`, if present, is called every time.
 */
export function renderKeyed(parent, items, key, create) {
  const before = rendered.get(parent) ?? new Map();
  const after = new Map(items.map((item) => [key(item), { item }]));
  for (const [id, row] of before) if (!after.has(id)) row.element.remove();
  for (const [id, { item }] of after) {
    const row = before.get(id) ?? create(item);
    after.set(id, row);
    row.update?.(item);
  }
  arrange(parent, [...after.values()].map((row) => row.element));
  rendered.set(parent, after);
}

/** Patch `parent` with `create()` if `data` has changed since the last call. */
export function renderIfChanged(parent, data, create) {
  const signature = JSON.stringify(data);
  if (signatures.get(parent) !== signature) patch(parent, create());
  signatures.set(parent, signature);
}
