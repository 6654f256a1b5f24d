"""Compares the content of two clusters, and decides what an import changes. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from cli.commands.apply_plan import Change, plan
from cli.commands.apply_rows import INTENTION, KEY, DesiredState, Row
from cli.from_consul.rows import NODE, QUERY, TOKEN, Content, RowKey, Skipped, key_of, with_check_results
from raftstate.chain import stored_kinds

PRUNED_KINDS = (KEY, INTENTION, QUERY, *stored_kinds())
"""Kinds that ``-prune`` deletes. Tokens and policies are not among them: this cluster may need its own."""


def compare(
    source: Content, destination: Content, *, prune: bool, synchronized: Mapping[RowKey, Row] | None = None
) -> tuple[list[Change], list[Skipped]]:
    """Return the changes that make ``destination`` match ``source``, and the rows that cannot be imported.

    ``synchronized`` holds the rows of earlier passes. They are written again only if they have changed in ``source``,
    and deleted if it no longer lists them.
    """
    synchronized = synchronized or {}
    importable, skipped = _importable(source, destination)
    changed = [row for row in importable if synchronized.get(key_of(row)) != row]
    existing = {row.name: row for row in destination.rows if row.kind == NODE}
    desired = [
        with_check_results(row, existing[row.name]) if row.kind == NODE and row.name in existing else row
        for row in changed
    ]
    deletions = [
        Change(row, None)
        for row in destination.rows
        if source.lacks(key_of(row)) and (key_of(row) in synchronized or (prune and row.kind in PRUNED_KINDS))
    ]
    return plan(DesiredState(desired), destination.rows) + deletions, skipped


def synchronized_after(
    before: Mapping[RowKey, Row], source: Content, destination: Content, skipped: Iterable[Skipped]
) -> dict[RowKey, Row]:
    """Return the old cluster's rows as they were when this cluster last had the same, after a pass."""
    pending = {key_of(item) for item in skipped}
    failed = {key_of(item) for item in skipped if item.failed}
    kept = {
        key: row
        for key, row in before.items()
        if not source.lacks(key) or key in failed or not (key in destination.listed or destination.lacks(key))
    }
    return kept | {
        key_of(row): row for row in source.rows if row.kind in destination.kinds and key_of(row) not in pending
    }


def without(changes: Iterable[Change], skipped: Iterable[Skipped]) -> list[Change]:
    """Return the changes whose rows are not skipped."""
    keys = {key_of(item) for item in skipped}
    return [change for change in changes if key_of(change.row) not in keys]


def _importable(source: Content, destination: Content) -> tuple[list[Row], list[Skipped]]:
    secrets = {row.fields.get("SecretID"): row.name for row in destination.rows if row.kind == TOKEN}
    conflicts = [(row, _conflict(row, destination, secrets)) for row in source.rows]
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
