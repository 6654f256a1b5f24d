"""Turns a page of an undo's plan into conditional writes. Batches are in the safe order of ``lictor apply``. Pure."""

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from node.api.desired_state.batches import split_batches
from node.api.desired_state.plan import Change
from node.api.http.endpoints.history.rendering import desired_row
from node.backend.protocol import history_rpcs as h
from node.observability.history.rows import row_of
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.state import commands as c

_UNBATCHED_KINDS = (h.SERVICE, h.QUERY)


def writes_of(page: h.UndoPage) -> list[c.Command]:
    """Return the writes that carry out a page."""
    return [*_batches(page), *_single_writes(page)]


def writes_to_authorize(page: h.UndoPage) -> list[c.Command]:
    """Return writes that need the same permissions as `writes_of`, but are cheaper to make."""
    batched = (_conditional_write(item) for item in page.reversals if item.kind not in _UNBATCHED_KINDS)
    return [c.Batch(tuple(batched)), *_single_writes(page)]


def _single_writes(page: h.UndoPage) -> list[c.Command]:
    """Return one write for each instance and query. Queries are deleted first, which frees their names."""
    queries = sorted((item for item in page.reversals if item.kind == h.QUERY), key=lambda item: bool(item.target))
    return [
        *(_instance_write(item) for item in page.reversals if item.kind == h.SERVICE),
        *map(_query_write, queries),
    ]


def _instance_write(item: h.Reversal) -> c.Txn:
    current = row_of(item.kind, item.current)
    target = row_of(item.kind, item.target)
    if target is None:
        return c.Txn((c.TxnService("delete-cas", current.service, current.modify_index),))
    node = [c.TxnNode("cas", target.node)] if target.node else []
    service = c.TxnService("cas", target.service, current.modify_index if current else 0)
    return c.Txn((*node, service, *(c.TxnCheck("cas", check) for check in target.checks)))


def _query_write(item: h.Reversal) -> c.Command:
    """Queries have no check-and-set: an update in the moment after the plan's last comparison is overwritten."""
    if item.target is None:
        return c.DeletePreparedQuery(item.current["ID"])
    return c.UpsertPreparedQuery(row_of(item.kind, item.target), new=item.current is None)


def _batches(page: h.UndoPage) -> list[c.Batch]:
    """Return the batches; a single one if it fits."""
    reversals = [item for item in page.reversals if item.kind not in (h.ENTRY_JWT, *_UNBATCHED_KINDS)]
    changes = [
        Change(desired_row(item.kind, item.current, {}), desired_row(item.kind, item.target, {}))
        for item in reversals
    ]
    reversal_of = {id(change): item for change, item in zip(changes, reversals, strict=True)}
    # An intention inherits its entry's JWT when it is written, so the entry has none in between.
    first = [c.BatchChange(c.SetEntryJwt(service, None), None) for service in page.entry_jwts]
    last = _entry_writes(page)
    parts = [_writes(reversal_of[id(change)] for change in part) for part in split_batches(changes) or [[]]]
    return [c.Batch((*first, *part, *last)) for part in parts if part or last]


def _entry_writes(page: h.UndoPage) -> list[c.BatchChange]:
    """Return the writes that give the affected ``service-intentions`` entries their own fields."""
    metas = dict(page.entry_metas)
    for item in page.reversals:
        if item.kind == h.ENTRY_JWT and any(side and "Meta" in side for side in (item.current, item.target)):
            metas[item.name] = (item.target or {}).get("Meta", {})
    services = {**page.entry_jwts, **metas}
    writes = (c.SetEntryJwt(service, page.entry_jwts.get(service), metas.get(service)) for service in services)
    return [c.BatchChange(write, None) for write in writes]


def _writes(reversals: Iterable[h.Reversal]) -> list[c.BatchChange]:
    steps = []
    for item in reversals:
        if item.current and item.target and item.current.get("ID") != item.target.get("ID"):
            steps += [replace(item, target=None), replace(item, current=None)]  # an update would keep the ID
        else:
            steps.append(item)
    # Deletions free names and IDs, and roles refer to policies.
    steps.sort(key=lambda item: (item.target is not None, item.kind != h.POLICY))
    return list(map(_conditional_write, steps))


def _conditional_write(item: h.Reversal) -> c.BatchChange:
    """Return the write for a reversal. It fails if the row has changed since the plan was made."""
    current = row_of(item.kind, item.current)
    target = row_of(item.kind, item.target)
    if item.kind == h.ENTRY_JWT:
        return c.BatchChange(c.SetEntryJwt(item.name, target and target.jwt), None)
    return c.BatchChange(_command(item, current, target), current.modify_index if current else 0)


def _command(item: h.Reversal, current: Any, target: Any) -> Any:
    match item.kind:
        case h.KEY:
            return c.KVSet(item.name, target.value or b"", target.flags) if target else c.KVDelete(item.name)
        case h.INTENTION:
            return _upsert(current, target) if target else c.DeleteIntention(id=current.id)
        case h.POLICY:
            return c.UpsertPolicy(target) if target else c.DeletePolicy(current.id)
        case h.ROLE:
            return c.UpsertRole(target) if target else c.DeleteRole(current.id)
    return (
        c.SetConfigEntry(item.kind, item.name, target.entry) if target else c.DeleteConfigEntry(item.kind, item.name)
    )


def _upsert(current: Intention | None, target: Intention) -> c.UpsertIntention:
    """A write keeps the stored JWT and ports, unless it clears them."""
    row = replace(target, jwt=target.jwt or JwtRequirement())
    if current is not None and current.ports:
        row = replace(row, ports=target.ports or ())
    return c.UpsertIntention(row, resolve=False)
