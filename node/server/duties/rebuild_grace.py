"""The time in which an agent may report to a rebuilt cluster. Pure; see `raftstate.state.awaited_agents`.

The operator may have to give each host the new address, and the hosts that were moved must still find the others.
"""

from __future__ import annotations

from node.server.lineage.stored import lineage_of
from raftstate.model.rows.catalog import AWAITED_S, SERF_HEALTH, is_awaited
from raftstate.state.store import Store


class RebuildGrace:
    """One leader's count. An election starts it again."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}
        """When each awaited agent first missed its deadline."""

    def spares(self, store: Store, cluster_id: str, node: str, now: float) -> bool:
        """Whether a node that has missed its deadline stays passing. A copy has no ancestors, and gets no hosts."""
        check = store.checks.rows.get((node, SERF_HEALTH))
        may_report = check is not None and is_awaited(check) and len(lineage_of(store, cluster_id)) > 1
        if may_report and now < self._since.setdefault(node, now) + AWAITED_S:
            return True
        self.forget(node)
        return False

    def forget(self, node: str) -> None:
        """Stop counting for a node."""
        self._since.pop(node, None)
