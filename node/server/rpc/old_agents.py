"""Fails the nodes of client agents that are too old; see `node.backend.protocol.old_releases`."""

import logging

from msgspec.structs import replace

from node.backend.protocol.old_releases import last_ran_old_release, too_old
from node.backend.protocol.wire import Heartbeat
from node.errors import NodeError
from node.server.backend.backend import ServerBackend
from node.tasks import Tasks
from raftstate.model.levels import OLDEST_LEVEL
from raftstate.model.rows.catalog import VERSION_META, Node
from raftstate.state.commands import RegisterNode

log = logging.getLogger("lictor.server")

UNREPORTED_VERSION = "0.14 or older"


class OldAgents:
    """The old agents that call one server."""

    def __init__(self, backend: ServerBackend, tasks: Tasks) -> None:
        self._backend = backend
        self._tasks = tasks
        self._logged: set[str] = set()
        self._correcting: set[str] = set()

    def is_rejected(self, node: str, heartbeat: Heartbeat) -> bool:
        """Whether a heartbeat must not count, so that its node fails and callers avoid it."""
        if heartbeat.level >= OLDEST_LEVEL:
            return False
        self._log_once(node)
        return True

    def record_refused_subscription(self, node: str) -> None:
        """Correct the version of an agent that was downgraded. Without its subscriptions, it writes nothing.

        So a new agent never reaches the catalog, and only the log names it.
        """
        self._log_once(node)
        row = self._row(node)
        if row is not None and not last_ran_old_release(row) and node not in self._correcting:
            self._correcting.add(node)
            self._tasks.spawn(self._correct_version(row))

    async def _correct_version(self, row: Node) -> None:
        corrected = replace(row, meta=row.meta | {VERSION_META: UNREPORTED_VERSION})
        try:
            await self._backend.apply(RegisterNode(corrected))
        except NodeError as error:  # the agent keeps subscribing
            log.debug("server: cannot record that %s is too old: %s", row.node, error)
        finally:
            self._correcting.discard(row.node)

    def _log_once(self, node: str) -> None:
        if node not in self._logged:
            self._logged.add(node)
            log.warning("server: rejected an agent: %s", too_old(node))

    def _row(self, node: str) -> Node | None:
        return self._backend.replica.machine.store.nodes.rows.get(node)
