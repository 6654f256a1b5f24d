"""The time in which an agent may report to a rebuilt cluster. Pure; see `raftstate.state.awaited_agents`.

The operator may have to give each host the new address, and the hosts that were moved must still find the others.
"""

from __future__ import annotations

from raftstate.model.rows.catalog import AWAITED_S, SERF_HEALTH, is_awaited
from raftstate.state.store import Store


class RebuildGrace:
    """One leader's count. An election starts it again."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}
        """When each awaited agent first missed its deadline."""

    def spares(self, store: Store, node: str, now: float) -> bool:
        """Whether a node that has missed its deadline stays passing."""
        check = store.checks.rows.get((node, SERF_HEALTH))
        if check is not None and is_awaited(check) and now < self._since.setdefault(node, now) + AWAITED_S:
            return True
        self.forget(node)
        return False

    def forget(self, node: str) -> None:
        """Stop counting for a node."""
        self._since.pop(node, None)
