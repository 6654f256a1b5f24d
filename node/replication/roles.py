"""Which datacenter is the primary, and how a datacenter's replication state changes. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from raftstate.model.replication import Primary, ReplicationState


def effective_state(stored: ReplicationState | None, datacenter: str, configured: str) -> ReplicationState:
    """Return a datacenter's state, given its ``primary_datacenter`` setting, which may be empty.

    The setting applies only until the first promotion. A server without it uses the stored state, so that replication
    does not stop when that server becomes the leader.
    """
    if stored is not None and (stored.primary.epoch > 0 or configured in ("", stored.primary.datacenter)):
        is_named_primary = stored.primary.datacenter == datacenter
        if is_named_primary and stored.is_secondary:  # the primary was rebuilt from a secondary's snapshot
            return ReplicationState(stored.primary, has_copy=True, modify_index=stored.modify_index)
        if is_named_primary or stored.is_secondary:  # otherwise the row is from another datacenter's snapshot
            return stored
    name = configured or datacenter
    state = ReplicationState(Primary(name, origin=name), is_secondary=name != datacenter)
    return state if stored is None else replace(state, modify_index=stored.modify_index)


def supersedes(announced: Primary, current: Primary) -> bool:
    """Whether ``announced`` results from a later promotion than ``current``."""
    return announced.epoch > 0 and announced.rank > current.rank


def following(state: ReplicationState, primary: Primary, now: str) -> ReplicationState:
    """Return the state of a datacenter that has learned of another one's promotion.

    If it was already the primary or a replica, its global objects may be overwritten without confirmation.
    """
    was_in_replication = not state.is_secondary or state.is_switching or bool(state.source_cluster)
    if not state.is_secondary:
        state = replace(state, has_copy=True, synced_at=now)
    return replace(state, primary=primary, is_secondary=True, is_switching=was_in_replication)


def promoted(state: ReplicationState, datacenter: str, epoch: int, replicated_index: int) -> ReplicationState:
    """Return the state of a secondary that becomes the primary, having replicated up to an index."""
    primary = Primary(datacenter, epoch, state.primary.origin, state.source_cluster, replicated_index)
    return ReplicationState(primary, has_copy=True)


def outranking(state: ReplicationState, other: Primary, own_cluster: str, index: int) -> ReplicationState | None:
    """Return the state in which a primary supersedes ``other``, without its secondaries discarding anything."""
    if state.is_secondary or state.primary.rank > other.rank:
        return None
    primary = replace(state.primary, epoch=other.epoch + 1, previous_cluster=own_cluster, previous_index=index)
    return ReplicationState(primary, has_copy=True)


def is_new_source(state: ReplicationState, source_cluster: str) -> bool:
    """Whether replication from this cluster has yet to start."""
    return state.is_switching or state.source_cluster != source_cluster


def starting(
    state: ReplicationState, primary: Primary, source_cluster: str, own_cluster: str, applied_index: int
) -> ReplicationState:
    """Return the state in which the first synchronization from a cluster runs."""
    after = 0
    if state.is_switching and primary.previous_cluster == own_cluster:
        after = primary.previous_index
    elif state.is_switching and primary.previous_cluster == state.source_cluster:
        after = applied_index if 0 < state.source_index <= primary.previous_index else 0
    return replace(
        state,
        is_switching=False,
        has_copy=state.has_copy and state.is_switching,
        source_cluster=source_cluster,
        source_index=0,
        unreplicated=(after, applied_index),
    )
