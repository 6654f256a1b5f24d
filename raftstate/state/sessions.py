"""Sessions, which hold locks until their node or checks fail or they are destroyed.

Source: Consul's session documentation. The TTL is only stored here; the leader tracks it and proposes
``SessionDestroy`` when it expires.
"""

from typing import Any

from raftstate.model.rows.catalog import CRITICAL
from raftstate.model.rows.kv import BEHAVIOR_DELETE, BEHAVIOR_RELEASE, Session
from raftstate.model.values.name_case import name_key
from raftstate.state import lock_delays
from raftstate.state.commands import SessionCreate, SessionDestroy, SessionRenew
from raftstate.state.kv import release_key, remove_key
from raftstate.state.kv_tables import check_ids
from raftstate.state.names import require_name, require_text
from raftstate.state.prepared_queries import delete_session_queries
from raftstate.state.refusal import CHECK_FAILS, CONFLICT, INVALID, UNKNOWN_NODE, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step, to_plain
from raftstate.state.store import Store
from raftstate.state.stored_names import with_stored_nodes
from raftstate.state.table import in_order

LOCK_DELAY_NS_MAX = 60_000_000_000
"""Consul's limit."""
CHECKS_MAX = 128


def create(step: Step, command: SessionCreate) -> str:
    """Create a session."""
    store = step.store
    session: Session = with_stored_nodes(store, command).session
    require_name(session.id, "session id")
    require_text(session.name, "session name")
    if session.id in store.sessions.rows:
        raise Refused(CONFLICT, f"session {session.id!r} already exists: use a new ID")
    if session.node not in store.nodes.rows:
        raise Refused(UNKNOWN_NODE, f"Missing node registration of {session.node!r}: register the node first")
    if session.behavior not in (BEHAVIOR_RELEASE, BEHAVIOR_DELETE):
        raise Refused(INVALID, f"Invalid Behavior setting '{session.behavior}': use release or delete")
    if not 0 <= session.lock_delay <= LOCK_DELAY_NS_MAX:
        raise Refused(INVALID, f"Invalid LockDelay {session.lock_delay} ns: it must be between 0 and 60s")
    required_checks = check_ids(session)
    if len(required_checks) > CHECKS_MAX:
        raise Refused(INVALID, f"a session can depend on at most {CHECKS_MAX} checks, not {len(required_checks)}")
    for check_id in required_checks:
        check = store.checks.rows.get((session.node, check_id))
        if check is None:
            raise Refused(CHECK_FAILS, f"Missing check '{check_id}' registration on node {session.node!r}")
        if check.status == CRITICAL:
            raise Refused(CHECK_FAILS, f"Check '{check_id}' is in critical state")
    row = step.stamp(session, None)
    assert row is not None
    store_session(step, row)
    return row.id


def store_session(step: Step, row: Session) -> None:
    """Store a session that has its indexes."""
    step.store.sessions.put(row.id, row)
    step.touch("session", row.id)
    step.touch("sessions")
    step.touch("node-sessions", row.node)


def destroy(step: Step, command: SessionDestroy) -> bool:
    """Destroy a session; destroying a missing one succeeds."""
    session = step.store.sessions.rows.get(command.id)
    if session is not None:
        invalidate(step, session)
    return True


def renew(step: Step, command: SessionRenew) -> Any:
    """Return the session, if it exists; the leader that proposed this restarts the TTL."""
    session = step.store.sessions.rows.get(command.id)
    return None if session is None else to_plain(session)


def invalidate(step: Step, session: Session) -> None:
    """Remove a session and release or delete what it holds."""
    store = step.store
    store.sessions.remove(session.id)
    step.touch_deleted("session", session.id)
    step.touch("sessions")
    step.mark(session.node in store.sessions.by_node, "node-sessions", session.node)
    delete_session_queries(step, session.id)
    locked_keys = sorted(store.kv.by_session.get(session.id, ()))
    for key in locked_keys:
        if session.behavior == BEHAVIOR_DELETE:
            remove_key(step, key)
        else:
            release_key(step, store.kv.rows[key])
    if session.lock_delay > 0 and locked_keys:
        if step.index % 64 == 0:
            lock_delays.drop_expired(store)
        lock_delays.begin(step, locked_keys, session.lock_delay)


def invalidate_by_check(step: Step, node: str, check_id: str) -> None:
    """End the sessions that depend on a check that failed or was removed."""
    for session_id in sorted(step.store.sessions.by_check.get((node, check_id), ())):
        if (session := step.store.sessions.rows.get(session_id)) is not None:
            invalidate(step, session)


def invalidate_by_node(step: Step, node: str) -> None:
    """End the sessions of a node that was removed."""
    for session_id in sorted(step.store.sessions.by_node.get(node, ())):
        invalidate(step, step.store.sessions.rows[session_id])


def info(store: Store, id: str) -> ReadResult:
    """A list with the session, or an empty list if it does not exist."""
    row = store.sessions.rows.get(id)
    return store.result([] if row is None else [row], ("session", id))


def list_all(store: Store) -> ReadResult:
    """All sessions by id."""
    return store.result(in_order(store.sessions.rows), ("sessions",))


def list_node(store: Store, node: str) -> ReadResult:
    """A node's sessions by id."""
    rows = store.sessions.by_node.get(store.nodes.spellings.find(node), {})
    has_other_spellings = ("node", name_key(node)) in store.changes.spellings or node != name_key(node)
    watch = [("node", node)] if has_other_spellings else []  # the name may come to mean another node
    return store.result(in_order(rows), ("node-sessions", node), *watch)
