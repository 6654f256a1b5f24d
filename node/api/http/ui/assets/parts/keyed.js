// Updates lists in place, so that focus, text selection and hover survive live updates.

const rendered = new WeakMap();

/**
 * Make `parent`'s children match `items`. `create(item)` returns `{ element, update }`, and is called again only if
 * the item's `key` changes. `update(item)`, if present, is called every time.
 */
export function renderKeyed(parent, items, key, create) {
  const before = rendered.get(parent) ?? new Map();
  const after = new Map(items.map((item) => [key(item), { item }]));
  for (const [id, row] of before) if (!after.has(id)) row.element.remove();
  let next = parent.firstChild;
  for (const [id, { item }] of after) {
    const row = before.get(id) ?? create(item);
    after.set(id, row);
    row.update?.(item);
    if (row.element === next) next = next.nextSibling;
    else parent.insertBefore(row.element, next);
  }
  rendered.set(parent, after);
}

/** Replace `parent`'s only child with `create()` if `data` has changed since the last call. */
export const renderIfChanged = (parent, data, create) => renderKeyed(parent, [data], JSON.stringify, () => ({ element: create() }));
