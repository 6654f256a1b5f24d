"""The second half of a plan: compares each object with the current state, and decides whether it can be reverted."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.history_rpcs import Obstacle, Registration, Reversal, RowChange, UndoPage
from node.observability.history.capture import has_private_key
from node.observability.history.rows import ABSENT, entry_row, fingerprint, row_of
from node.observability.history.selection import Viewer
from node.observability.history.survey import Trace
from node.observability.history.timeline import is_managed, replaced_parts
from raftstate.entries.key_material import sanitized, without_secrets
from raftstate.model.rows.acl import Policy, Role
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.state.acl import policy_of
from raftstate.state.canaries import Canaries
from raftstate.state.entry_fields import meta_of
from raftstate.state.entry_jwt import EntryJwts, sources_of, stored_jwt
from raftstate.state.global_objects import LOCAL_KINDS
from raftstate.state.intention_tables import intention_key
from raftstate.state.levels import KEY as LEVEL_KEY
from raftstate.state.levels import rules_of
from raftstate.state.prepared_queries import PreparedQueries
from raftstate.state.replication_tables import replication_state
from raftstate.state.setting_tables import ConfigEntry
from raftstate.state.store import Store

_CANARY_KINDS = ("service-resolver", "service-splitter")
_LATE = "it was written after the plan was printed"


class Comparison:
    """Builds one page.

    ``point``: for a restore, the index at which the objects are wanted; otherwise 0.
    """

    def __init__(self, store: Callable[[], Store], viewer: Viewer, point: int) -> None:
        self._store = store
        self._viewer = viewer
        self._point = point
        self._before_owned_level: set[str] = set()
        """The intentions whose reverted writes have no record of their entry's ``Meta``, which follows them."""
        self.page = UndoPage()

    def add(self, change: RowChange, trace: Trace) -> Reversal | None:
        """Add an object by the first change that is reverted. Return its reversal, if it needs and has one."""
        outcome = self._compare(change, trace) if self._viewer.may_read(change) else None
        if outcome is not None and trace.is_late:
            outcome = _LATE
        if isinstance(outcome, str):
            reported = self.page.skipped if outcome in (h.CAUSES[h.LOCKED], _LATE) else self.page.obstacles
            reported.append(Obstacle(change.object, outcome))
            return None
        if outcome is not None:
            self.page.reversals.append(outcome)
            if outcome.kind == h.INTENTION and _is_before_owned_level(self._store(), trace):
                self._before_owned_level.add(outcome.name)
        return outcome

    def _compare(self, change: RowChange, trace: Trace) -> Reversal | str | None:
        """Return the reversal, or why there is none; None if the object is already as it was."""
        if hidden := self._viewer.hidden_cause(change, trace.first[0]):
            return h.CAUSES[hidden]
        if change.obstacle:
            has_come_and_gone = change.action in h.CREATIONS and trace.last == ABSENT
            return None if has_come_and_gone else change.obstacle
        store = self._store()
        target = row_of(change.kind, change.before)
        if self._point and getattr(target, "modify_index", 0) > self._point:
            return "the history lacks a write that has changed it since"
        if change.kind == h.ENTRY_JWT:
            current = _current_entry(store, change.name, trace, target)
        else:
            current = _current(store, change, target or row_of(change.kind, change.after))
        if isinstance(target, Registration):
            self._add_replaced_parts(store, target)
        if fingerprint(current) == fingerprint(target):
            return None
        if trace.is_imported:
            return h.CAUSES[h.IMPORTED]
        reason = _owner(store, change, trace, current) or _conflict(trace, current)
        return reason or Reversal(change.kind, change.name, _without_private_key(current), target)

    def _keep_entry_fields(self, store: Store, item: Reversal) -> None:
        """Keep the reversal of an intention from changing its entry's own fields."""
        source = item.target or item.current
        service = source.destination_name
        if jwt := _kept_jwt(store, item):
            self.page.entry_jwts.setdefault(service, jwt)
        if source.destination_service or item.name in self._before_owned_level or service in self.page.entry_metas:
            return
        if source.meta or any(other.meta for other in sources_of(store, service)):
            self.page.entry_metas[service] = meta_of(store, service)

    def _add_replaced_parts(self, store: Store, target: Registration) -> None:
        for name in replaced_parts(store, target):
            obstacle = Obstacle(name, "it was registered again with other settings; register the right ones yourself")
            if obstacle not in self.page.obstacles:
                self.page.obstacles.append(obstacle)

    def finish(self) -> UndoPage:
        """Adapt the reversals to each other, and return the page."""
        store = self._store()
        page = self.page
        reverted_pairs = {
            intention_key(item.current) for item in page.reversals if isinstance(item.current, Intention)
        }
        for item in [item for item in page.reversals if _has_moved(store, item.target, reverted_pairs)]:
            page.reversals.remove(item)
            page.obstacles.append(Obstacle(f"{item.kind}/{item.name}", "it has another source or destination now"))
        while taken := _with_taken_names(store, page.reversals):  # each one keeps its own name, too
            for item in taken:
                page.reversals.remove(item)
                name = f"{item.kind}/{item.target.name}"
                advice = f"rename or delete that one first, or use: lictor undo {name} -to TIME"
                page.obstacles.append(Obstacle(name, f"another one has its name now; {advice}"))
        restored_policies = {item.target.id for item in page.reversals if isinstance(item.target, Policy)}
        nodes = set()
        for item in page.reversals:
            if isinstance(item.target, Role):  # it may list deleted policies, which a write must not
                ids = tuple(id for id in item.target.policies if id in restored_policies or policy_of(store, id))
                item.target = replace(item.target, policies=ids)
            elif item.kind == h.ENTRY_JWT:
                page.entry_jwts[item.name] = item.target and item.target.jwt
            elif item.kind == h.INTENTION:
                self._keep_entry_fields(store, item)
            elif isinstance(item.target, Registration):
                node = item.target.service.node
                item.target = _missing_parts(store, item.target, node in nodes or node in store.nodes.rows)
                nodes.add(node)
        return page


def _conflict(trace: Trace, current: Any) -> str:
    """Say what has changed an object after the reverted writes. The row also shows what the history lacks."""
    if trace.conflict:
        return f"write {trace.conflict} has changed it since"
    index = getattr(current, "modify_index", 0)
    if index > trace.last_index:
        return f"write {index} has changed it since"
    if index == trace.last_index or fingerprint(current) == trace.last:
        return ""
    if current is None:
        return "it has been deleted since"
    return "a restored snapshot has changed it since" if index else "it has changed since"


def _current_entry(store: Store, service: str, trace: Trace, target: Any) -> Any:
    """Return an entry's own fields. Its ``Meta`` is left out if the reverted writes did not involve it."""
    jwt = stored_jwt(store, service)
    without_meta = entry_row(service, jwt, {})
    if fingerprint(without_meta) == trace.last and not (target and target.meta):
        return without_meta
    return entry_row(service, jwt, meta_of(store, service))


def _is_before_owned_level(store: Store, trace: Trace) -> bool:
    return not rules_of(store).entry_owns_jwt_and_meta or trace.first[0] < store.kv.rows[LEVEL_KEY].modify_index


def _kept_jwt(store: Store, item: Reversal) -> JwtRequirement | None:
    """Return the entry's JWT that must outlast the reversal of an intention, even if no source remains."""
    if item.target is not None:
        return stored_jwt(store, item.target.destination_name)
    row = store.of(EntryJwts).rows.get(item.current.destination_name)
    return row.jwt if row is not None and not item.current.destination_service else None


def _current(store: Store, change: RowChange, recorded: Any) -> Any:
    match change.kind:
        case h.KEY:
            return store.kv.rows.get(change.name)
        case h.INTENTION:
            return store.intentions.rows.get(intention_key(recorded))
        case h.POLICY:
            return store.acl_policies.rows.get(recorded.id)
        case h.ROLE:
            return store.acl_roles.rows.get(recorded.id)
        case h.QUERY:
            query = store.of(PreparedQueries).rows.get(recorded.id)
            return query and replace(query, sealed_token=b"")
        case h.SERVICE:
            instance = store.services.rows.get((change.node, change.instance))
            return instance and Registration(instance)
    return store.config_entries.rows.get((change.kind, change.name))


def _has_moved(store: Store, target: Any, reverted_pairs: set[Any]) -> bool:
    """Whether another write has given an intention's ID to another pair, which restoring it would remove."""
    holder = store.intentions.by_id.get(target.id) if isinstance(target, Intention) else None
    return holder is not None and intention_key(holder) not in reverted_pairs


def _with_taken_names(store: Store, reversals: list[Reversal]) -> list[Reversal]:
    """Return the reversals whose name belongs to an object that the plan leaves alone."""
    tables: dict[str, Any] = {
        h.POLICY: store.acl_policies,
        h.ROLE: store.acl_roles,
        h.QUERY: store.of(PreparedQueries),
    }
    taken = []
    for kind, table in tables.items():
        if items := [item for item in reversals if item.kind == kind]:
            reverted = {item.current.id for item in items if item.current}
            names = {row.name for row in table.rows.values() if row.name and row.id not in reverted}
            taken += [item for item in items if item.target and item.target.name in names]
    return taken


def _missing_parts(store: Store, target: Registration, has_node: bool) -> Registration:
    """Leave out the node and the checks that exist."""
    checks = (check for check in target.checks if (check.node, check.check_id) not in store.checks.rows)
    if has_node:
        return Registration(target.service, None, tuple(check for check in checks if check.service_id))
    return replace(target, checks=tuple(checks))


def _owner(store: Store, change: RowChange, trace: Trace, current: Any) -> str:
    """Say who else controls an object; empty if nobody does."""
    if change.kind == h.KEY:
        return "a session holds its lock" if current and current.session else ""
    if change.kind == h.SERVICE:
        return f"an agent manages the node {change.node} now" if is_managed(store, change.node) else ""
    if change.kind == h.QUERY:
        return ""
    replication = replication_state(store)
    if replication and replication.is_secondary and change.kind not in LOCAL_KINDS:
        primary = replication.primary.datacenter
        return f"it belongs to the primary datacenter {primary}; see: lictor history -datacenter {primary}"
    canary = store.of(Canaries).rows.get(change.name) if change.kind in _CANARY_KINDS else None
    if canary and canary.is_active:
        return f"it belongs to the canary rollout of {change.name}; use lictor canary abort first"
    return f"a canary rollout of {trace.canary} made this write; use lictor canary" if trace.canary else ""


def _without_private_key(row: Any) -> Any:
    if isinstance(row, ConfigEntry) and has_private_key(row):
        return replace(row, entry=without_secrets(row.kind, sanitized(row.kind, row.entry)))
    return row
