"""Which datacenter is the primary, and how a datacenter's replication state changes. Pure."""

from collections.abc import Mapping

from msgspec.structs import replace

from raftstate.model.rows.replication import Primary, ReplicationState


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


def should_follow(current: Primary, announced: Primary, members: Mapping[str, str]) -> bool:
    """Whether to follow an announced primary. ``members``: the cluster IDs of the federation, by datacenter."""
    is_from_other_side = announced.separated_from in members.values() and current.datacenter in members
    return announced.origin == current.origin and supersedes(announced, current) and not is_from_other_side


def following(state: ReplicationState, primary: Primary, now: str) -> ReplicationState:
    """Return the state of a datacenter that has learned of another one's promotion.

    If it was already the primary or a replica, its global objects may be overwritten without confirmation. That
    does not apply to a primary which left the federation with an older copy, perhaps long ago. Nor does it apply to
    the current primary: it is promoted again after being rebuilt from an old backup.
    """
    if primary.datacenter == state.primary.datacenter:
        return replace(state, primary=primary)
    was_in_replication = not state.is_secondary or state.is_switching or bool(state.source_cluster)
    is_ahead = primary.previous_cluster == state.source_cluster and state.source_index > primary.previous_index
    is_switching = was_in_replication and not (is_ahead and primary.separated_from)
    if not state.is_secondary:
        state = replace(state, has_copy=True, synced_at=now)
    return replace(state, primary=primary, is_secondary=True, is_switching=is_switching)


def returning(state: ReplicationState, primary: Primary) -> ReplicationState:
    """Return the state of a secondary that replaces its removed primary with an older one.

    Its copy may be newer than that one's, so replication is blocked if it would overwrite anything.
    """
    return replace(state, primary=primary, is_switching=False)


def resuming(state: ReplicationState, announced: Primary) -> ReplicationState | None:
    """Return the state of a primary that learns of its own later promotion, which an older backup did not have."""
    own = state.primary
    is_own = (announced.datacenter, announced.origin) == (own.datacenter, own.origin)
    if state.is_secondary or not is_own or not supersedes(announced, own):
        return None
    return replace(state, primary=announced, has_copy=True)


def successor(state: ReplicationState, datacenter: str, epoch: int, members: Mapping[str, str]) -> Primary:
    """Return the primary that a promotion of this secondary announces. ``members``: see `should_follow`."""
    current = state.primary
    left = current.separated_from if current.datacenter in members else state.source_cluster
    separated_from = "" if left in members.values() else left
    return replace(current, datacenter=datacenter, epoch=epoch, separated_from=separated_from)


def promoted(state: ReplicationState, primary: Primary, replicated_index: int) -> ReplicationState:
    """Return the state of a secondary that becomes the primary, having replicated up to an index."""
    primary = replace(primary, previous_cluster=state.source_cluster, previous_index=replicated_index)
    return ReplicationState(primary, has_copy=True)


def outranking(state: ReplicationState, other: Primary, own_cluster: str, index: int) -> ReplicationState | None:
    """Return the state in which a primary supersedes ``other``, without its secondaries discarding anything."""
    own = state.primary
    if state.is_secondary or (own.rank > other.rank and not own.separated_from):
        return None
    epoch = max(own.epoch, other.epoch) + 1
    return ReplicationState(Primary(own.datacenter, epoch, own.origin, own_cluster, index), has_copy=True)


def is_new_source(state: ReplicationState, source_cluster: str) -> bool:
    """Whether replication from this cluster has yet to start."""
    return state.is_switching or state.source_cluster != source_cluster


def starting(
    state: ReplicationState, primary: Primary, source_cluster: str, own_cluster: str, applied_index: int
) -> ReplicationState:
    """Return the state in which the first synchronization from a cluster runs."""
    after = 0
    if state.is_switching and primary.previous_cluster == own_cluster:
        # If its log is shorter than what was replicated from it, its disks were rolled back.
        after = primary.previous_index if primary.previous_index <= applied_index else 0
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
