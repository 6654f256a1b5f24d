"""The changes of nodes and checks that a plan does not revert, so that it can name them. Pure.

One catalog registration can write a node, an instance and checks. The history keeps the node and the checks only with
an instance that was removed.
"""

from msgspec.structs import replace

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.history_rpcs import Obstacle, RowChange, Selector, WriteRecord
from node.observability.history.selection import Viewer, selects
from node.observability.history.timeline import is_managed
from raftstate.state.store import Store

_REDEFINED = "the history keeps no copy of a {}'s settings, so register it again as it was"
_REMAINS = {
    h.NODE: "an undo adds a node only with its instances, and never removes one",
    h.CHECK: "an undo adds or removes a check only with its instance, and never changes one",
}


class Leftovers:
    """Collects the records that a plan reverts, the newest first."""

    def __init__(self, viewer: Viewer, selector: Selector) -> None:
        self._viewer = viewer
        self._selector = selector
        self._changes: dict[str, RowChange] = {}
        self._first_actions: dict[tuple[str, str], str] = {}
        """Of each instance, by its node and ID."""

    def add(self, record: WriteRecord) -> None:
        """Add a record. What has arrived or left together with an instance is reverted with it."""
        actions = {(item.node, item.instance): item.action for item in record.changes if item.kind == h.SERVICE}
        self._first_actions |= actions
        emptied_nodes = {node for (node, _), action in actions.items() if action == h.DEREGISTERED}
        for change in record.changes:
            if change.kind not in _REMAINS or not self._is_selected(change):
                continue
            if change.instance:
                is_reverted = actions.get((change.node, change.instance), h.UPDATED) != h.UPDATED
            else:
                is_reverted = change.action == h.DEREGISTERED and _node_of(change) in emptied_nodes
            if not is_reverted and (change.action == h.UPDATED or change.object not in self._changes):
                self._changes[change.object] = change

    def _is_selected(self, change: RowChange) -> bool:
        """A node or a check is also a part of the services that it affects."""
        services = self._viewer.readable_services(change)
        names = (change, *(replace(change, kind=h.SERVICE, name=service) for service in services))
        return self._viewer.may_read(change) and any(selects(self._selector, name) for name in names)

    def named(self, store: Store) -> tuple[list[Obstacle], list[Obstacle]]:
        """Return the obstacles, which are changed settings, and what is only skipped, such as a check's status."""
        obstacles = []
        skipped = []
        for name, change in sorted(self._changes.items()):
            is_new_instance = self._first_actions.get((change.node, change.instance)) == h.REGISTERED
            if is_new_instance or is_managed(store, _node_of(change)):
                continue
            if change.action == h.UPDATED:
                obstacles.append(Obstacle(name, _REDEFINED.format(change.kind)))
            else:
                skipped.append(Obstacle(name, _REMAINS[change.kind]))
        return obstacles, skipped


def _node_of(change: RowChange) -> str:
    return change.name if change.kind == h.NODE else change.node
