"""Compares the content of two clusters, and decides what an import changes. No I/O."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from node.api.desired_state.plan import Change, plan
from node.api.desired_state.rows import INTENTION, KEY, DesiredState, Row
from node.migration.importing.rows import (
    KINDS_WITH_IDS,
    NODE,
    QUERY,
    TOKEN,
    Content,
    RowKey,
    Skipped,
    key_of,
    with_check_results,
    with_stored_expiration,
)
from raftstate.entries import stored_kinds
from raftstate.model.rows.intention import DENY, keeps_ports
from raftstate.model.values.equality import is_identical

PRUNED_KINDS = (KEY, INTENTION, QUERY, *stored_kinds())
"""Kinds that ``-prune`` deletes. Tokens and policies are not among them: this cluster may need its own."""


@dataclass(frozen=True)
class History:
    """What the earlier passes of an import have seen."""

    shared: frozenset[RowKey] = frozenset()
    """The objects that both clusters have had. Deleting one in the old cluster deletes it here."""
    synchronized: Mapping[RowKey, Row] = field(default_factory=dict)
    """The old cluster's rows, as they were when this cluster last had the same."""

    def is_unchanged(self, row: Row) -> bool:
        """Whether a row of the old cluster is as it was imported, so that later writes to this cluster are kept."""
        before = self.synchronized.get(key_of(row))
        return before is not None and is_identical(before.fields, row.fields) and before.id == row.id

    def after(self, source: Content, destination: Content, skipped: Collection[Skipped]) -> History:
        """Return the history after a pass that started with this content."""
        pending = {key_of(item) for item in skipped}
        failed = {key_of(item) for item in skipped if item.failed}
        imported = {
            key_of(row): row for row in source.rows if row.kind in destination.kinds and key_of(row) not in pending
        }
        gone = filter(source.lacks, self.shared - failed)
        deleted = {key for key in gone if key in destination.listed or destination.lacks(key)}
        shared = (self.shared - deleted).union(imported, source.listed & destination.listed)
        return History(shared, {key: row for key, row in self.synchronized.items() if key in shared} | imported)


def absent(source: Content, destination: Content, history: History, *, prune: bool) -> set[RowKey]:
    """Return the objects that this cluster should not have, because the old one does not list them."""
    pruned = (key_of(row) for row in destination.rows if prune and row.kind in PRUNED_KINDS)
    return set(filter(source.lacks, history.shared.union(pruned)))


def compare(
    source: Content, destination: Content, history: History, deleted: Collection[RowKey], *, exact_ids: bool = False
) -> tuple[list[Change], list[Skipped]]:
    """Return the changes that make ``destination`` match ``source``, and the rows that cannot be imported.

    With ``exact_ids``, a query or binding rule that has another ID here is replaced instead of updated.
    """
    importable, skipped = _importable(source, destination, deleted)
    replaced = _with_other_ids(importable, destination.rows) if exact_ids else set()
    kept = [row for row in destination.rows if key_of(row) not in replaced]
    existing = {key_of(row): row for row in kept}
    by_id = {(row.kind, row.id): key_of(row) for row in kept if row.id}
    desired = []
    renames = []
    moved = set()
    for row in importable:
        if history.is_unchanged(row):
            continue
        before = existing.get(key_of(row))
        holder = by_id.get((row.kind, row.id))
        if before is not None:
            desired.append(_with_local_fields(row, before))
        elif holder is None:
            desired.append(row)
        elif row.kind == INTENTION and source.lacks(holder):  # its source or destination was edited
            desired.append(row)
            moved.add(holder)
        elif row.kind in KINDS_WITH_IDS and source.lacks(holder):
            renames.append(Change(existing[holder], row))
            moved.add(holder)
        else:  # another row has its ID here
            desired.append(replace(row, id=""))
    removed = replaced.union(deleted) - moved
    deletions = [Change(row, None) for row in destination.rows if key_of(row) in removed]
    return renames + plan(DesiredState(desired), kept) + deletions, skipped


def _with_other_ids(source: Iterable[Row], destination: Iterable[Row]) -> set[RowKey]:
    ids = {key_of(row): row.id for row in source if row.kind in KINDS_WITH_IDS}
    return {key_of(row) for row in destination if ids.get(key_of(row), row.id) != row.id}


def without(changes: Iterable[Change], skipped: Iterable[Skipped]) -> list[Change]:
    """Return the changes whose rows are not skipped."""
    keys = {key_of(item) for item in skipped}
    return [change for change in changes if key_of(change.row) not in keys]


def _with_local_fields(row: Row, existing: Row) -> Row:
    if row.kind == NODE:
        return with_check_results(row, existing)
    if row.kind == INTENTION and "Ports" in existing.fields:  # Consul's intentions have none
        keeps = keeps_ports(denied=existing.fields.get("Action") == DENY, denies=row.fields.get("Action") == DENY)
        return replace(row, fields={"Ports": existing.fields["Ports"], **row.fields}) if keeps else row
    return with_stored_expiration(row, existing) if row.kind == TOKEN else row


def _importable(
    source: Content, destination: Content, deleted: Collection[RowKey]
) -> tuple[list[Row], list[Skipped]]:
    tokens = (row for row in destination.rows if row.kind == TOKEN and key_of(row) not in deleted)
    secrets = {row.fields.get("SecretID"): row.name for row in tokens}
    rows = {key_of(row): row for row in source.rows}  # binding rules can differ only in their description
    conflicts = [(row, _conflict(row, destination, secrets)) for row in rows.values()]
    unlistable_counts = Counter(row.kind for row in source.rows if row.kind not in destination.kinds)
    reason = "cannot list these objects in this cluster: ACLs are disabled, or -token lacks permission"
    skipped = [Skipped(kind, f"{count} of them", reason, failed=True) for kind, count in unlistable_counts.items()]
    skipped += [Skipped(row.kind, row.name, conflict) for row, conflict in conflicts if conflict]
    return [row for row, conflict in conflicts if row.kind in destination.kinds and not conflict], skipped


def _conflict(row: Row, destination: Content, secrets: Mapping[str | None, str]) -> str:
    """Return why an existing object prevents importing a row, or "" if none does."""
    if row.kind == NODE and row.name in destination.agents:
        return "a node with an agent already has this name here: rename the external node"
    # Both clusters may have been bootstrapped with the same token secret.
    holder = secrets.get(row.fields.get("SecretID"), row.name) if row.kind == TOKEN else row.name
    return "" if holder == row.name else f"token {holder} already uses this secret here, and is kept"
