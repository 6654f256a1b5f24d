"""Tracks whether the servers require tokens from all client agents.

Agents of older releases check tokens locally and send none. Their calls are allowed while such agents are in the
cluster, to permit a rolling upgrade. Each server reports its older agents to the leader. Once all servers have
reported none for a while, the leader records that in the replicated state. From then on, a call without a token has
only its node's permissions.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Any

from node.server.agent_reports import LaggingNodes
from raftstate.model.kv import INTERNAL_PREFIX
from raftstate.state.commands import KVCas
from raftstate.state.store import Store

log = logging.getLogger("lictor.acl")

KEY = INTERNAL_PREFIX + "tokens-required"
WARNING_INTERVAL_S = 3600.0


class TokenRequirement:
    """One server's view of the requirement. The leader also turns it on."""

    def __init__(self, store: Callable[[], Store], apply: Callable[[Any], Awaitable[Any]]) -> None:
        self._store, self._apply = store, apply
        self._latched = False
        self._warned_at = float("-inf")

    def is_required(self) -> bool:
        """Whether tokens are required. Once true, it stays true for this process, even if the key is deleted."""
        self._latched = self._latched or KEY in self._store().kv.rows
        return self._latched

    async def update(self, old_agents: LaggingNodes, servers: Collection[str], now: float) -> None:
        """Require tokens if no agent of an older release is left. The leader calls it. Raises NodeError."""
        if KEY in self._store().kv.rows:
            return
        if old_agents.no_lagging_nodes(servers, now):
            await self._apply(KVCas(KEY, b"", 0))
            log.info("acl: the servers require tokens from all agents")
        elif (names := old_agents.names(now)) and now - self._warned_at > WARNING_INTERVAL_S:
            self._warned_at = now
            log.warning("acl: upgrade these agents, which send no tokens to the servers: %s", ", ".join(names[:10]))
