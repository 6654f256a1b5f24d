"""Finds the policies and roles that were renamed in the old cluster. No I/O.

An import compares rows by name, but tokens and roles link to IDs. Renames are therefore written first: otherwise a
new policy that reuses a name would give its rules to everything that links to the renamed one.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from node.api.desired_state.rows import POLICY, ROLE, Row
from node.migration.importing.rows import TOKEN, RowKey, key_of

Renames = Mapping[RowKey, str]
"""The new names, by kind and current name."""
_LINK_FIELDS = {"Policies": POLICY, "Roles": ROLE}


def find_renames(source: Iterable[Row], destination: Iterable[Row], synchronized: Iterable[Row]) -> Renames:
    """Return the renames of ``destination``'s rows. If a new name is taken, the rows are matched by name instead."""
    existing = [row for row in destination if row.kind in (POLICY, ROLE)]
    # A row that was matched by name has another ID here, and only an earlier pass knows its name.
    previous_names = {(row.kind, row.id): row.name for row in (*existing, *synchronized)}
    keys = set(map(key_of, existing))
    renames = {
        (row.kind, name): row.name
        for row in source
        if (name := previous_names.get((row.kind, row.id), row.name)) != row.name and (row.kind, name) in keys
    }
    while blocked := [key for key, name in renames.items() if (key[0], name) in keys - renames.keys()]:
        renames = {key: name for key, name in renames.items() if key not in blocked}
    return renames


def renamed(row: Row, renames: Renames) -> Row:
    """Return a row with the new names, in its links too."""
    links = {
        field: sorted(renames.get((kind, name), name) for name in row.fields[field])
        for field, kind in _LINK_FIELDS.items()
        if row.kind in (ROLE, TOKEN) and field in row.fields
    }
    return replace(row, name=renames.get(key_of(row), row.name), fields=row.fields | links)
