"""Records the automatic actions that cannot be taken back, for ``lictor status`` and the history.

A record follows its action, so a leader that fails in between leaves none. Its log has the action even then.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable

import msgspec

from node.backend.interface import Applied
from node.backend.protocol.action_rpcs import (
    KEY_PREFIX,
    Action,
    ActionKind,
    ActionReport,
    ReportCriticalService,
    ReportReplacedNode,
    actions_in,
)
from node.errors import NodeError
from raftstate.errors import RaftError
from raftstate.state.commands import Command, KVCas
from raftstate.state.store import Store

log = logging.getLogger("lictor.server")

KEPT_MAX = 10
"""For each kind. The history has the earlier ones."""
REPORTED_S = 24 * 3600.0
ATTEMPTS_MAX = 5
RETRY_S = 0.2


class Actions:
    """The latest actions of each kind, in the replicated state. Any server may add one."""

    def __init__(self, store: Callable[[], Store], apply: Callable[[Command], Awaitable[Applied]]) -> None:
        self._store = store
        self._apply = apply
        self._lock = asyncio.Lock()

    def latest(self, kind: ActionKind) -> list[Action]:
        """Return the stored actions of a kind, the oldest first."""
        row = self._store().kv.rows.get(KEY_PREFIX + kind)
        return actions_in(row.value) if row is not None else []

    async def record(self, kind: ActionKind, text: str, subject: str = "", *, lost_data: bool = False) -> None:
        """Store an action. A failure is only logged, because the action has happened."""
        action = Action(kind.value, time.time(), text, subject, lost_data)
        try:
            async with self._lock:
                await self._append(kind, action)
        except (NodeError, RaftError) as error:
            log.warning("server: status and the history will not show that %s: %s", text, error)

    async def _append(self, kind: ActionKind, action: Action) -> None:
        key = KEY_PREFIX + kind
        for _ in range(ATTEMPTS_MAX):
            row = self._store().kv.rows.get(key)
            value = msgspec.json.encode([*self.latest(kind), action][-KEPT_MAX:])
            if (await self._apply(KVCas(key, value, row.modify_index if row is not None else 0))).unwrap():
                return
            await asyncio.sleep(RETRY_S)
        raise NodeError("other servers keep recording actions")

    def report(self, cluster_id: str, held_nodes: Iterable[str]) -> ActionReport:
        """Return the result of `GetActions`."""
        now = time.time()
        stored = (action for kind in ActionKind for action in self.latest(kind))
        return ActionReport(
            recent=tuple(action for action in stored if abs(now - action.time) < REPORTED_S),
            held_nodes=tuple(sorted(held_nodes)),
            began_empty=any(action.subject == cluster_id for action in self.latest(ActionKind.BOOTSTRAP)),
        )

    async def replaced_node(self, request: ReportReplacedNode) -> None:
        """Handle `ReportReplacedNode`. A new node at the old one's address is probably the same host."""
        text = f"an agent with another node ID replaced the failed node {request.by}"
        if request.lost_instances:
            text += f", and removed {request.lost_instances} of its service instances"
        lost_data = request.has_same_address and request.lost_instances > 0
        await self.record(ActionKind.REPLACE_NODE, text, request.by, lost_data=lost_data)

    async def critical_service(self, request: ReportCriticalService) -> None:
        """Handle `ReportCriticalService`."""
        text = f"{request.by} deregistered the instance {request.instance}, which was critical for too long"
        await self.record(ActionKind.DEREGISTER_SERVICE, text, request.by)
