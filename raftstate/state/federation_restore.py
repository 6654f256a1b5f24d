"""What a snapshot restore keeps in a federation: the links, the datacenter's role, and the peerings.

Other datacenters share this state, so one of them cannot roll it back alone. A snapshot's links are also bound to the
ID of the cluster that took it, and would be useless in a rebuilt one.
"""

from msgspec.structs import replace

from raftstate.state.linked_trust import LINKED_REVOCATIONS, LINKED_TRUST, LinkedTrusts
from raftstate.state.links import LINKS, Links
from raftstate.state.peerings import PEERINGS, DeletedPeerings, Peerings
from raftstate.state.replication import DISCARDED, RESTORED, STATE
from raftstate.state.replication_tables import DiscardedChanges, ReplicationStates, replication_state
from raftstate.state.store import Store
from raftstate.state.table import copy_rows


def keep_federation(restored: Store, replaced: Store, index: int) -> None:
    """Carry the federation's state over into a backup that replaces the state at ``index``.

    The backup's role applies only in a cluster that has stored none, such as a rebuilt one.
    """
    copy_rows(replaced.of(Links), restored.of(Links))
    if restored.of(Links).rows:
        restored.changes.record({LINKS: index, RESTORED: index})
    if replaced.changed_at(PEERINGS):
        # A restore must not bring back a deleted peering or a used token. A rebuilt cluster gets the backup's.
        for table in (Peerings, DeletedPeerings):
            copy_rows(replaced.of(table), restored.of(table))
        restored.changes.record({PEERINGS: index})
    copy_rows(replaced.of(LinkedTrusts), restored.of(LinkedTrusts))
    if restored.of(LinkedTrusts).rows:
        restored.changes.record({LINKED_TRUST: index})
    copy_rows(replaced.linked_revocations, restored.linked_revocations)
    if replaced.changed_at(LINKED_REVOCATIONS) or restored.changed_at(LINKED_REVOCATIONS):
        restored.changes.record({LINKED_REVOCATIONS: index})
    state = replication_state(replaced)
    if state is not None:
        copy_rows(replaced.of(DiscardedChanges), restored.of(DiscardedChanges))
    if (state := state or replication_state(restored)) is not None:
        if state.is_secondary:
            # Synchronize all objects again, and record the restored ones that this overwrites.
            state = replace(state, source_index=0, unreplicated=(0, index), synced_at="")
        # The new index also invalidates replication commands that were computed from the replaced state.
        restored.of(ReplicationStates).put("", replace(state, modify_index=index))
        restored.changes.record({STATE: index, DISCARDED: index})
    restored.undo_log.clear()
