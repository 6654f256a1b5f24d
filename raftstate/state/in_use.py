"""Rejects the deletion of a certificate or JWT provider that is in use.

Only deletions are checked, so an entry may refer to a certificate or provider that is created later.
"""

from collections.abc import Iterable, Iterator

from raftstate.entries.references import (
    KINDS_WITH_REFERENCES,
    REFERENCED_KINDS,
    EntryKey,
    providers_of,
    references_of_entry,
    references_of_intention,
)
from raftstate.state import entry_jwt, intentions, service_intentions
from raftstate.state.levels import rules_of
from raftstate.state.refusal import INVALID, Refused
from raftstate.state.store import Store

USERS_LISTED_MAX = 5


def require_unused(store: Store, deleted: Iterable[EntryKey]) -> None:
    """Raise Refused if the state still refers to one of the deleted entries."""
    users: dict[EntryKey, set[str]] = {key: set() for key in deleted if key[0] in REFERENCED_KINDS}
    if not users or not rules_of(store).protects_entries_in_use:
        return
    for key, user in _references(store):
        if key in users:
            users[key].add(user)
    for (kind, name), referrers in sorted(users.items()):
        if referrers:
            listing = ", ".join(sorted(referrers)[:USERS_LISTED_MAX])
            more = f" and {len(referrers) - USERS_LISTED_MAX} more" if len(referrers) > USERS_LISTED_MAX else ""
            raise Refused(
                INVALID,
                f"cannot delete {kind} {name!r}: it is in use by {listing}{more}. Remove the references first, or in "
                "the same `lictor apply`",
            )


def _references(store: Store) -> Iterator[tuple[EntryKey, str]]:
    """Yield each referenced entry with the name of what refers to it."""
    by_kind = store.config_entries.by_kind
    for row in (row for kind in KINDS_WITH_REFERENCES for row in by_kind.get(kind, {}).values()):
        yield from ((key, f"{row.kind} {row.name!r}") for key in references_of_entry(row.kind, row.entry))
    for item in (item for rows in store.intentions.needing_http.values() for item in rows.values()):
        yield from ((key, f"intention {intentions.describe(item)}") for key in references_of_intention(item))
    for service in store.of(entry_jwt.EntryJwts).rows:
        user = f"{service_intentions.KIND} {service!r}"
        yield from ((key, user) for key in providers_of(entry_jwt.displayed_jwt(store, service)))
