"""The events in the cluster's timeline: elections, lost quorums, revocations, new roots and user events. Pure."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.election_rpcs import ELECTION_KEY, Election
from node.backend.protocol.history_rpcs import RowChange
from raftstate.model.rows.kv import EVENTS_PREFIX, KVEntry
from raftstate.model.wire import Wire
from raftstate.state.store import Store

REASON_CHARS_MAX = 200


class _UserEvent(Wire, frozen=True):
    name: str


def reserved_key_changes(row: KVEntry | None) -> list[RowChange]:
    """Return the events that the write of a reserved key has recorded."""
    if row is None:
        return []
    with suppress(ValueError, RecursionError):
        if row.key == ELECTION_KEY:
            return list(_election_changes(msgspec.json.decode(row.value or b"", type=Election)))
        if row.key.startswith(EVENTS_PREFIX):
            return [RowChange(h.EVENT, msgspec.json.decode(row.value or b"", type=_UserEvent).name, "fired")]
    return []


def _election_changes(election: Election) -> Iterator[RowChange]:
    since = election.leaderless_since
    gap = f"{election.time - since:,.1f} s"
    text = f"{election.leader} leads in term {election.term}"
    if election.was_quorum_lost:
        cause = f"the last leader was {election.previous}" if election.previous else "no server kept running"
        yield RowChange(h.RAFT, "quorum", "lost", node=election.previous, detail=cause, time=since)
        for name in election.absent:
            yield RowChange(h.RAFT, "server", "absent", node=name, detail=f"{name} was down or cut off", time=since)
        length = gap if election.previous else f"at most {gap}"
        yield RowChange(h.RAFT, "quorum", "regained", detail=f"after {length} without a leader", time=election.time)
    elif election.previous == election.leader:
        text += f", after {gap} without a leader"
    elif election.previous:
        text += f", {gap} after the last contact with {election.previous}"
    action = "resumed" if election.is_same_term else "elected"
    yield RowChange(h.RAFT, "leader", action, node=election.leader, detail=text, time=election.time)


def revocation_change(store: Store, old: Any, new: Any) -> RowChange | None:
    """An identity was revoked or restored. It has the name that ``lictor identity revoke`` took."""
    if old is not None and new is not None and new.is_expired:
        return None
    row = new or old
    name = row.service_id or row.value
    subject = f"instance {name} on {row.node}" if row.node else f"{row.kind} {name}"
    detail = ": ".join(filter(None, (subject, new and row.reason[:REASON_CHARS_MAX])))
    service = row.value if row.kind == "service" else row.service
    services = (service,) if service and not row.node else ()
    return RowChange(h.REVOCATION, name, "revoked" if new else h.RESTORED, services=services, detail=detail)


def root_change(store: Store, old: Any, new: Any) -> RowChange | None:
    """The mesh CA has a new active root."""
    if new is None or not new.active or (old is not None and old.active):
        return None
    return RowChange(h.CA, "root", "activated", detail=f"{new.name}, valid until {new.not_after[:10]}")
