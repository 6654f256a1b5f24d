"""Warnings about valid configuration that is probably a mistake: dangling references and unreachable rules. Pure.

``lictor apply``, ``lictor config write`` and the web UI all show these. A warning never rejects a write.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, islice

from raftstate.entries.kinds import KINDS
from raftstate.entries.lint.dangling import dangling_in_entry, dangling_in_intention
from raftstate.entries.lint.protocols import listener_conflicts, protocol_conflicts
from raftstate.entries.lint.routes import GatewayRoutes
from raftstate.entries.lint.rules import unreachable_in_entry, unreachable_permissions
from raftstate.entries.lint.view import ClusterView, EntryChanges
from raftstate.entries.references import EntryKey
from raftstate.model.rows.intention import Intention

__all__ = ["WARNINGS_MAX", "ClusterView", "EntryChanges", "warnings_about"]

WARNINGS_MAX = 50


def warnings_about(before: ClusterView, changes: EntryChanges, intentions: Iterable[Intention] = ()) -> list[str]:
    """Return the warnings for a write. They cover the written entries and intentions, and routes that it breaks."""
    after = before.with_changes(changes)
    written_keys = [key for key, entry in changes.items() if entry is not None and key[0] in KINDS]
    all_warnings = chain(
        _about_entries(after, written_keys),
        (text for intention in intentions for text in _about_intention(after, intention)),
        _about_other_routes(before, after, changes),
        protocol_conflicts(before, after, changes),
        listener_conflicts(before, after),
    )
    warnings = list(islice(all_warnings, WARNINGS_MAX + 1))
    if len(warnings) > WARNINGS_MAX:
        warnings[-1] = f"there are more warnings; only the first {WARNINGS_MAX} are shown"
    return warnings


def _about_entries(view: ClusterView, keys: Iterable[EntryKey]) -> Iterator[str]:
    routes = GatewayRoutes(view)
    for key in keys:
        for at, text in chain(dangling_in_entry(view, key), unreachable_in_entry(view, key), routes.problems(key)):
            yield f"{key[0]} {key[1]!r}: {at}: {text}"


def _about_intention(view: ClusterView, intention: Intention) -> Iterator[str]:
    for at, text in chain(dangling_in_intention(view, intention), unreachable_permissions(intention.permissions)):
        yield f"intention {intention.source_name} => {intention.destination_name}: {at}: {text}"


def _about_other_routes(before: ClusterView, after: ClusterView, changes: EntryChanges) -> Iterator[str]:
    """Yield the new problems of stored routes, for example when the write renames their listener."""
    old, new = GatewayRoutes(before), GatewayRoutes(after)
    for key in new.affected_by(changes):
        problems = list(new.problems(key))
        known = {at for at, _ in old.problems(key)} if problems else set()
        yield from (f"{key[0]} {key[1]!r}: {at}: {text}" for at, text in problems if at not in known)
