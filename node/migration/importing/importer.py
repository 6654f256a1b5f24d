"""Runs the passes of an import: reads both clusters, and writes the changes that are safe."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace

from node.api.client.client import ApiClient
from node.api.client.errors import Rejected
from node.api.desired_state.plan import Change
from node.api.desired_state.rows import INTENTION, KEY, POLICY, ROLE
from node.migration.importing.external_checks import external_check_warnings
from node.migration.importing.hidden import Presence, Visibility
from node.migration.importing.local_changes import local_changes, mark_first_import
from node.migration.importing.lost_permissions import Loss, lost_permissions
from node.migration.importing.plan import History, absent, compare, without
from node.migration.importing.read import Source, read_content
from node.migration.importing.renames import Renames, find_renames, renamed
from node.migration.importing.rows import (
    NODE,
    TOKEN,
    Content,
    RowKey,
    Skipped,
    key_of,
    removed_instances,
    with_consuls_behavior,
)
from node.migration.importing.write import write_changes, write_renames
from proxy.logs.console import note
from raftstate.user_errors import UsageError

_ACL_KINDS = (POLICY, ROLE, TOKEN)
_LOCKED = "a session in this cluster holds its lock, so it is kept"
_MAYBE_HIDDEN = "ACLs may hide it, or a part of it, so it is kept unchanged: use a management token"
_MAYBE_RENAMED = "it may replace a renamed one that could not be read: import again"

Problem = Skipped | Loss | str
"""A text is a warning."""


@dataclass(frozen=True)
class Report:
    """The outcome of one pass."""

    source: Content
    changes: list[Change]
    skipped: list[Skipped]
    losses: list[Loss]
    """The permissions that the imported tokens and roles have only in the old cluster."""
    unread: list[Skipped]
    """What could not be read in the new cluster, and so cannot be pruned."""


def require_lictor(new: ApiClient) -> None:
    """Reject a Consul agent as the destination. The default address reaches one until the host has migrated."""
    if new.runs_consul():
        raise UsageError(
            f"lictor import: the agent at {new.address} runs Consul, not Lictor. Set the address of a Lictor agent "
            "with -http-addr"
        )


def _one_per_object(name_changes: Iterable[Change], changes: Iterable[Change]) -> list[Change]:
    """Merge the changes of a pass, in which an object can be both renamed and updated."""
    return list({key_of(change.row): change for change in (*name_changes, *changes)}.values())


def _leave_out_acls(source: Content, cause: str) -> None:
    source.rows = [row for row in source.rows if row.kind not in _ACL_KINDS]
    for kind in _ACL_KINDS:
        source.add_unreadable(kind, "", f"not imported, because {cause}")


def _moves(changes: Iterable[Change], destination: Content) -> Iterator[Change]:
    """Yield what new intentions replace: one with the same ID, whose source or destination Consul has edited."""
    by_id = {row.id: row for row in destination.rows if row.kind == INTENTION and row.id}
    for change in changes:
        if change.before is None and change.row.kind == INTENTION and change.row.id in by_id:
            yield Change(by_id[change.row.id], change.after)


class Importer:
    """Imports the old cluster's changes, including deletions, one pass at a time.

    An object is written again only when it changes there, because hosts that have cut over write to the new cluster.
    """

    def __init__(
        self,
        old: Source,
        new: ApiClient,
        *,
        prune: bool,
        dry_run: bool = False,
        exact_ids: bool = False,
        keeps_changes: bool = False,
        is_recorded: bool = False,
        primary: str = "",
        read: Callable[[Source], Content] = read_content,
        history: History | None = None,
        datacenters: tuple[str, str] = ("", ""),
    ) -> None:
        """``exact_ids``: see `compare`. ``datacenters``: see `lost_permissions`.

        ``keeps_changes``: skip the objects that were changed in the new cluster since an earlier import.
        ``is_recorded``: store the marker of the first import, from which on such changes count.
        ``primary``: see `local_changes`.
        """
        self._keeps_changes = keeps_changes
        self._must_mark = is_recorded and not dry_run
        self._primary = primary
        self._datacenters = datacenters
        self._exact_ids = exact_ids
        self._read = read
        self._old = old
        self._new = new
        self._prune = prune
        self._dry_run = dry_run
        self._history = history or History()
        self._reported: set[Problem] = set()
        self._first_listing: Content | None = None
        """What the old cluster has listed in the first pass, without the rows."""

    def run(self, *, shows_progress: bool = False) -> Report:
        """Run one pass. Raises UserFacingError if a cluster does not respond."""
        source = self._read(self._old)
        self._first_listing = self._first_listing or replace(source, rows=[])
        destination = self._read(self._new)
        if self._must_mark:
            for warning in mark_first_import(self._new, self._primary, overwrites=not self._keeps_changes):
                note(f"Warning: {warning}")
            self._must_mark = False
        source.rows = list(map(with_consuls_behavior, source.rows))
        renames = find_renames(source.rows, destination.rows, self._history.synchronized.values())
        name_changes = [Change(row, renamed(row, renames)) for row in destination.rows if key_of(row) in renames]
        if kept := self._local_changes(name_changes):  # after a rename, the history would show only that write
            name_changes = []
            _leave_out_acls(source, f"{kept[0].kind} {kept[0].name} has another name here, and {kept[0].reason}")
        try:
            destination = self._rename(destination, renames) if name_changes else destination
        except Rejected as error:
            name_changes = []
            _leave_out_acls(source, f"a rename was rejected: {error}")
        changes, skipped = self._plan(source, destination)
        if not self._dry_run:
            if shows_progress:
                note(f"Changes to write: {len(_one_per_object(name_changes, changes))}")
            skipped += write_changes(self._new, changes)
            self._history = self._history.after(source, destination, skipped)
        losses = lost_permissions(source, destination, set(map(key_of, skipped)), self._datacenters)
        unread = [item for item in dict.fromkeys(destination.skipped) if item.failed]
        return Report(source, _one_per_object(name_changes, without(changes, skipped)), skipped, losses, unread)

    def step(self) -> tuple[list[Change], list[Problem]]:
        """Run one pass. Return its changes, and the problems that are new since the last one."""
        require_lictor(self._new)  # its host may have been rolled back since the previous pass
        report = self.run()
        problems: list[Problem] = [*report.skipped, *report.losses, *external_check_warnings(report.source.rows)]
        new_problems = [item for item in dict.fromkeys(problems) if item not in self._reported]
        self._reported = set(problems)
        return report.changes, new_problems

    def _rename(self, destination: Content, renames: Renames) -> Content:
        """Rename policies and roles, and return this cluster's content afterwards."""
        if self._dry_run:
            return replace(destination, rows=[renamed(row, renames) for row in destination.rows])
        write_renames(self._new, destination.rows, renames)
        rows = (renamed(row, renames) for row in self._history.synchronized.values())
        shared = frozenset((kind, renames.get((kind, name), name)) for kind, name in self._history.shared)
        self._history = History(shared, {key_of(row): row for row in rows})
        return self._read(self._new)

    def _plan(self, source: Content, destination: Content) -> tuple[list[Change], list[Skipped]]:
        visibility = Visibility(self._old if isinstance(self._old, ApiClient) else None)
        missing = absent(source, destination, self._history, prune=self._prune)
        replaced = {(NODE, name) for name in source.agents}
        presence = {key: visibility.presence(key) for key in sorted(missing - replaced)}
        kept = {key for key, state in presence.items() if state is not Presence.DELETED}
        source.listed |= kept
        changes, skipped = compare(source, destination, self._history, missing - kept, exact_ids=self._exact_ids)
        hidden = (key for key, state in presence.items() if state is Presence.HIDDEN and key in destination.listed)
        skipped += [Skipped(*key, _MAYBE_HIDDEN, failed=True) for key in hidden]
        skipped += self._harmful(changes, source, destination, visibility)
        allowed = without(changes, skipped)
        skipped += self._local_changes([*allowed, *_moves(allowed, destination)])
        return without(changes, skipped), source.skipped + skipped

    def _local_changes(self, changes: Iterable[Change]) -> list[Skipped]:
        """Return the changes that may undo a write to this cluster, except those of objects that it keeps in step."""
        if not self._keeps_changes:
            return []
        unseen = [item for item in changes if key_of(item.before or item.row) not in self._history.synchronized]
        kept = local_changes(self._new, unseen, self._primary, self._is_new)
        return list({key_of(item): item for item in kept}.values())

    def _is_new(self, key: RowKey) -> bool:
        """Whether the old cluster did not have an object in the first pass."""
        return self._first_listing is not None and self._first_listing.lacks(key)

    def _harmful(
        self, changes: Iterable[Change], source: Content, destination: Content, visibility: Visibility
    ) -> Iterator[Skipped]:
        """Yield the changes that would break a lock, or that result from an incomplete read of the old cluster."""
        for change in changes:
            key = key_of(change.row)
            kind, name = key
            before = change.before
            after = change.after
            removed = removed_instances(before, after) | removed_instances(self._history.synchronized.get(key), after)
            presence = {visibility.presence_of_instance(name, *instance) for instance in removed}
            if kind == KEY and name in destination.locked_keys:
                yield Skipped(kind, name, _LOCKED)
            elif removed and (kind in source.incomplete or presence != {Presence.DELETED}):
                yield Skipped(kind, name, _MAYBE_HIDDEN, failed=True)
            elif kind == POLICY and kind in source.incomplete and before and after and before.id != after.id:
                yield Skipped(kind, name, _MAYBE_RENAMED, failed=True)
