"""Writes and reads prepared queries. A template is stored as text, and is rendered where the query is run."""

from collections.abc import Iterable
from typing import Any, override

from raftstate.model.levels import without_unused_fields
from raftstate.model.rows.prepared_query import PreparedQuery
from raftstate.model.values.name_case import name_key
from raftstate.model.values.uuids import UUID
from raftstate.state.commands import DeletePreparedQuery, UpsertPreparedQuery
from raftstate.state.names import require_meta, require_name, require_text
from raftstate.state.refusal import CONFLICT, INVALID, UNKNOWN_QUERY, UNKNOWN_SESSION, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.table import Group, Table, UndoLog, in_order

QUERIES = ("prepared-queries",)
"""The watch key that every change in this module triggers."""
LIST_MAX = 128
TEXT_MAX = 4096


class PreparedQueries(Table[str, PreparedQuery]):
    """Prepared queries by id."""

    name, row_type = "prepared-queries", PreparedQuery

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.by_name: dict[str, PreparedQuery] = {}
        """By name in lower case. One template may have the empty name."""
        self.templates: dict[str, PreparedQuery] = {}
        """The subset of ``by_name`` that are templates."""
        self.by_session: dict[str, dict[str, PreparedQuery]] = {}

    @override
    def digest_input(self, key: str, row: PreparedQuery) -> Any:
        return without_unused_fields(row)

    @override
    def groups(self, row: PreparedQuery) -> Iterable[Group[str, PreparedQuery]]:
        if row.session:
            yield self.by_session, row.session

    @override
    def reindex(self, key: str, old: PreparedQuery | None, new: PreparedQuery | None) -> None:
        super().reindex(key, old, new)
        if old is not None and old.rule_name is not None:
            self.by_name.pop(name_key(old.name), None)
            self.templates.pop(name_key(old.name), None)
        if new is not None and new.rule_name is not None:
            self.by_name[name_key(new.name)] = new
            if new.template.type:
                self.templates[name_key(new.name)] = new


def upsert(step: Step, command: UpsertPreparedQuery) -> str:
    """Write a prepared query; return its id."""
    query, queries = command.query, step.store.of(PreparedQueries)
    old = queries.rows.get(query.id)
    if command.new != (old is None):
        if command.new:
            raise Refused(CONFLICT, f"prepared query {query.id!r} already exists: use a new ID")
        raise _missing(query.id)
    _check(step.store, query)
    step.put(queries, query, QUERIES)
    return query.id


def _check(store: Store, query: PreparedQuery) -> None:
    queries, service = store.of(PreparedQueries), query.service
    require_name(query.id, "prepared query id")
    require_text(query.name, "Name")
    require_name(service.service, "Service.Service", length_max=TEXT_MAX)
    require_text(service.near, "Service.Near", length_max=TEXT_MAX)
    require_meta(service.node_meta, "Service.NodeMeta")
    require_meta(service.service_meta, "Service.ServiceMeta")
    failover = service.failover
    if not 0 <= failover.nearest_n < 2**31:
        raise Refused(INVALID, f"Bad NearestN '{failover.nearest_n}', must be >= 0 and fit in 32 bits")
    if failover.targets and (failover.nearest_n or failover.datacenters):
        raise Refused(INVALID, "Service.Failover: Targets cannot be populated with NearestN or Datacenters")
    if any(target.datacenter and target.peer for target in failover.targets):
        raise Refused(INVALID, "Service.Failover.Targets: a target has either a Datacenter or a Peer, not both")
    lists = {
        "Tags": service.tags,
        "IgnoreCheckIDs": service.ignore_check_ids,
        "Failover.Datacenters": failover.datacenters,
        "Failover.Targets": tuple(target.datacenter or target.peer for target in failover.targets),
    }
    for what, texts in lists.items():
        if len(texts) > LIST_MAX or any(len(text) > TEXT_MAX for text in texts):
            raise Refused(INVALID, f"Service.{what} is limited to {LIST_MAX} items of up to {TEXT_MAX} characters")
    if query.rule_name is None and not query.session:
        raise Refused(INVALID, "Must be bound to a session: set a Name, a Template or a Session")
    same_name = queries.by_name.get(name_key(query.name)) if query.rule_name is not None else None
    if same_name is not None and same_name.id != query.id:
        raise Refused(
            CONFLICT,
            f"name {query.name!r} aliases an existing query name"
            if query.name
            else "a query template with an empty name already exists",
        )
    if UUID.fullmatch(name_key(query.name)) and name_key(query.name) in queries.rows:
        raise Refused(CONFLICT, f"name {query.name!r} aliases an existing query ID")
    if query.session and query.session not in store.sessions.rows:
        raise Refused(UNKNOWN_SESSION, f"invalid session {query.session!r}: there is no such session")


def delete(step: Step, command: DeletePreparedQuery) -> bool:
    """Delete a prepared query."""
    if not step.remove(step.store.of(PreparedQueries), command.id, QUERIES):
        raise _missing(command.id)
    return True


def _missing(id: str) -> Refused:
    return Refused(UNKNOWN_QUERY, f"Cannot modify non-existent prepared query: '{id[:80]}'")


def delete_session_queries(step: Step, session: str) -> None:
    """Delete the queries of a session that has ended."""
    queries = step.store.of(PreparedQueries)
    for id in sorted(queries.by_session.get(session, ())):
        queries.remove(id)
        step.touch(*QUERIES)


def get(store: Store, id: str) -> ReadResult:
    """A prepared query by id, or None."""
    return store.result(store.of(PreparedQueries).rows.get(id.lower()), QUERIES)


def list_all(store: Store) -> ReadResult:
    """All prepared queries by id."""
    return store.result(in_order(store.of(PreparedQueries).rows), QUERIES)


def resolve(store: Store, name: str) -> ReadResult:
    """The query for an ID or name, or None. It matches by ID, then by name, then by the longest template prefix."""
    queries, lower_name = store.of(PreparedQueries), name_key(name)
    query = queries.rows.get(lower_name)
    if query is None and lower_name:
        query = queries.by_name.get(lower_name)
    if query is None and lower_name:
        prefixes = (lower_name[:size] for size in range(len(lower_name), -1, -1))
        query = next((queries.templates[prefix] for prefix in prefixes if prefix in queries.templates), None)
    return store.result(query, QUERIES)
