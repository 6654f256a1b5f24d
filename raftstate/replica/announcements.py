"""Notifies other components of changes in a Raft core."""

import logging
from collections.abc import Callable

from raftstate.metrics import counter
from raftstate.raft.core import Members, RaftCore
from raftstate.raft.pysyncobj_adapter import FOLLOWER, ROLES
from raftstate.replica.types import Peers

log = logging.getLogger(__name__)

_ELECTIONS = counter(
    "lictor_raft_role_changes_total",
    "Times that this server became follower, candidate or leader.",
    "role",
    consul={"candidate": "consul.raft.state.candidate", "leader": "consul.raft.state.leader"},
)


def _newest_cluster_id(core: RaftCore) -> str:
    """Return the cluster's ID. The start of a log that is still being copied has the ID from before any recovery."""
    seen = core.seen_members
    if seen is not None and core.last_index < seen.index:
        return seen.cluster_id
    return core.cluster_id


class Announcements:
    """Remembers the last announced members, leader, role and cluster ID, so that `announce` reports only changes."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._members = Members()
        self._leader: tuple[str | None, int] = (None, 0)
        """The leader and its term."""
        self._role = FOLLOWER
        self.cluster_id = ""
        self.leader_callbacks: list[Callable[[str | None], None]] = []
        """Called with the leader whenever it or its term changes."""
        self.on_cluster_id: Callable[[str], None] = lambda _cluster_id: None
        """Called when the cluster's id becomes known, or changes."""

    def announce_cluster_id(self, core: RaftCore) -> None:
        """Announce the cluster's ID if it has changed."""
        cluster_id = _newest_cluster_id(core)
        if cluster_id != self.cluster_id:
            self.cluster_id = cluster_id
            self.on_cluster_id(cluster_id)

    def announce(self, core: RaftCore) -> None:
        """Announce what has changed."""
        members = core.members
        if members is not self._members:
            previous, self._members = self._members, members
            if members != previous:
                self._peers.set_peers({m.id: m.address for m in members.all if m.id != core.id})
        self.announce_cluster_id(core)
        if core.role != self._role:
            self._role = core.role
            _ELECTIONS.labels(ROLES[core.role]).add()
        if core.term != self._leader[1] or core.leader != self._leader[0]:
            self._leader = (core.leader, core.term)
            log.info("raft: leader of term %d is %s", core.term, core.leader or "not known")
            for callback in self.leader_callbacks:
                callback(core.leader)
