"""Reads on this process's state machine: queries, blocking queries and views."""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from functools import partial
from typing import Any

from node.backend.acl.queries import check_declared, query_spec
from node.backend.fairness.pages import PagedRows, paginate
from node.backend.interface import WAIT_S_MAX, Applied, Rejection, ViewEvent
from node.backend.protocol.declarations import Callers
from node.backend.state_reads.large_results import LargeResults, Version
from node.backend.state_reads.view_hub import ViewHub
from node.backend.state_reads.views import canonical
from node.errors import BadRequest, Refused, Unsupported
from raftstate.state.catalog_queries import ChangedRows, changed_rows
from raftstate.state.changed_revocations import changed_revocations
from raftstate.state.families import BadQuery, queries, start_query
from raftstate.state.migration_tables import OwnedByConsul
from raftstate.state.result import ReadResult, Scan
lazy from raftstate.replica.watch import Watches
lazy from raftstate.state.changes import WatchKey
lazy from raftstate.state.machine import Applied as MachineApplied
lazy from raftstate.state.machine import StateMachine
lazy from raftstate.state.recent import Mark

STARTED_MAX = 32

check_declared(queries())


def outcome(applied: MachineApplied) -> Applied:
    """Return the state machine's outcome in its RPC form."""
    rejection = applied.refusal
    if rejection is None:
        return Applied(applied.index, applied.value)
    return Applied(applied.index, None, Rejection(rejection.code, rejection.message, rejection.http_status))


class StoreReads:
    """Queries and views over one state machine."""

    def __init__(
        self, machine: StateMachine, watches: Watches, applied_index: Callable[[], int] | None = None
    ) -> None:
        self._machine = machine
        self._watches = watches
        self._applied_index = applied_index or (lambda: machine.store.index)
        self.hub = ViewHub(self, watches.listen, self._applied_index)
        self.large = LargeResults()
        self._started: dict[str, dict[str, ReadResult]] = {}
        """By query name and key: large results of the current state, which many watchers ask for after a change."""
        self._started_at: tuple[object, int] = (None, 0)

    def query(self, name: str, params: Mapping[str, Any]) -> ReadResult:
        """Run a query in one step. Raises BadRequest."""
        return self.start(name, params).completed()

    def start(self, name: str, params: Mapping[str, Any]) -> ReadResult:
        """Run a query for a client, without reading the rows of a `Scan`. Raises BadRequest."""
        if query_spec(name).callers is Callers.NOBODY:
            raise BadRequest(f"query {name!r} is internal to the servers")
        if self._started and self._started_at != (self.source, self._machine.store.index):
            self._started.clear()
        if name in self._started and (result := self._started[name].get(canonical(name, params))) is not None:
            return result
        result = self._start_any_query(name, params)
        if result.is_large and len(started := self._started.setdefault(name, {})) < STARTED_MAX:
            self._started_at = (self.source, self._machine.store.index)
            started[canonical(name, params)] = result
        return result

    @property
    def source(self) -> object:
        """Identifies the store, which a restore replaces, without keeping it in memory."""
        return self._machine.store.recent

    async def large_result(self, name: str, params: Mapping[str, Any], applied_index: int) -> Version:
        """Return a list's rows as of an index that this server has applied, or later. Raises BadRequest."""
        return await self.large.get(
            canonical(name, params), self.source, applied_index, partial(self._scan, name, params)
        )

    def large_result_now(self, name: str, params: Mapping[str, Any]) -> Version | None:
        """Return a list's current rows, if they have been read already."""
        return self.large.peek(canonical(name, params), self.source, self._applied_index())

    async def _scan(self, name: str, params: Mapping[str, Any], previous: PagedRows | None) -> Version:
        applied_index = self._applied_index()
        result = self.start(name, params)
        if not isinstance(result.value, list | Scan):
            raise BadRequest(f"the result of query {name} is not a list, so it has no pages")
        return Version(await paginate(result.value, previous), result.index, applied_index)

    def index_of(self, watch: Iterable[WatchKey]) -> int:
        """Return the index of the last change to these keys."""
        return self._machine.store.index_of(watch)

    def mark(self) -> Mark:
        """Return a marker for the current state, for `changed`."""
        store = self._machine.store
        return store.recent.mark(store.index)

    def changed(self, name: str, params: Mapping[str, Any], mark: Mark) -> ChangedRows | None:
        """Return what has changed since a marker; None if the query must be rerun."""
        store = self._machine.store
        return changed_rows(store, name, params, mark) or changed_revocations(store, name, mark)

    def run_any_query(self, name: str, params: Mapping[str, Any]) -> ReadResult:
        """Run any query. Raises Unsupported if its name or parameters are not those of this release."""
        return self._start_any_query(name, params).completed()

    def _start_any_query(self, name: str, params: Mapping[str, Any]) -> ReadResult:
        try:
            return start_query(self._machine.store, name, params)
        except OwnedByConsul as error:
            raise Refused(str(error), http_status=503) from None
        except BadQuery as error:
            raise Unsupported(str(error)) from None
        except (TypeError, ValueError, AttributeError) as error:
            raise BadRequest(f"query {name}: a parameter has the wrong type ({error})") from error

    async def park(self, name: str, params: Mapping[str, Any], min_index: int, timeout_s: float) -> None:
        """Return once the query's index exceeds `min_index` on this node, the state is replaced, or on timeout."""
        watch = self.start(name, params).watch
        source = self.source

        def index() -> int:
            return self.start(name, params).index if self.source is source else min_index + 1

        await self._watches.wait(watch, index, min_index, min(timeout_s, WAIT_S_MAX))

    def subscribe(
        self, name: str, params: Mapping[str, Any] | None = None, *, from_index: int = 0
    ) -> AsyncIterator[ViewEvent]:
        """Subscribe to a query; see `ViewHub.subscribe`."""
        return self.hub.subscribe(name, params, from_index=from_index)
