"""Renames a node, along with its instances, checks and sessions.

Only the node name in each row changes; the rows keep their ``CreateIndex`` and ``ModifyIndex``.
"""

from msgspec.structs import replace

from raftstate.state.catalog import touch_check, touch_service
from raftstate.state.catalog_tables import INSTANCE_LIST
from raftstate.state.commands import RenameNode
from raftstate.state.names import require_name
from raftstate.state.refusal import CONFLICT, Refused
from raftstate.state.step import Step
from raftstate.state.table import in_order


def rename_node(step: Step, command: RenameNode) -> bool:
    """Rename the node that has this name and id; False if there is none."""
    store, old, new = step.store, command.node, command.name
    node = store.nodes.rows.get(old)
    if node is None or node.id != command.id or old == new:
        return False
    require_name(new, "node name")
    if new in store.nodes.rows:
        raise Refused(
            CONFLICT,
            f"Node name {new} is taken: node {old!r} can use it once the other node has left or been removed",
        )
    services = in_order(store.services.by_node.get(old, {}))
    checks = in_order(store.checks.by_node.get(old, {}))
    sessions = in_order(store.sessions.by_node.get(old, {}))
    store.nodes.remove(old)  # first, because its ID can map to only one name
    store.nodes.put(new, replace(node, node=new))
    for service in services:
        store.services.remove((old, service.id))
        store.services.put((new, service.id), replace(service, node=new))
    for check in checks:
        store.checks.remove((old, check.check_id))
        store.checks.put((new, check.check_id), replace(check, node=new))
    for session in sessions:
        store.sessions.put(session.id, replace(session, node=new))
        step.touch("session", session.id)
    step.touch("nodes")
    step.touch("node", new)
    step.touch_deleted("node", old)
    for service in services:
        touch_service(step, replace(service, node=new))
    if services:
        step.touch(INSTANCE_LIST)
    for check in checks:
        touch_check(step, replace(check, node=new))
    if checks:
        step.touch_deleted("node-checks", old)
    if sessions:
        step.touch("sessions")
        step.touch("node-sessions", new)
        step.touch_deleted("node-sessions", old)
    return True
