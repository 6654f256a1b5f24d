"""The time in which an agent may report to a rebuilt cluster. Pure; see `raftstate.state.awaited_agents`.

The operator may have to give each host the new address, and the hosts that were moved must still find the others.
"""

from node.server.lineage.stored import lineage_of, record_in
from raftstate.model.rows.catalog import AWAITED_S, SERF_HEALTH, is_awaited
from raftstate.state.store import Store


class RebuildGrace:
    """One leader's count. An election starts it again."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}
        """When each awaited agent first missed its deadline."""

    def spares(self, store: Store, cluster_id: str, node: str, now: float) -> bool:
        """Whether a node that has missed its deadline stays passing."""
        check = store.checks.rows.get((node, SERF_HEALTH))
        may_report = check is not None and is_awaited(check) and _has_replaced_original(store, cluster_id)
        if may_report and now < self._since.setdefault(node, now) + AWAITED_S:
            return True
        self.forget(node)
        return False

    def forget(self, node: str) -> None:
        """Stop counting for a node."""
        self._since.pop(node, None)


def _has_replaced_original(store: Store, cluster_id: str) -> bool:
    """A copy has no ancestors, and gets no hosts."""
    return len(lineage_of(store, cluster_id)) > 1 and not record_in(store).may_be_copy
