"""Views: query results kept current by a stream from the servers, and shared by all readers on this node.

A view is kept while it is in use, and for :data:`IDLE_TIMEOUT_S` afterwards. While no server can be reached it keeps
its last rows. Listeners are called on the event loop after each change, one after the other; they must not block.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Any, Protocol, cast

import msgspec

from node.backend.acl.queries import query_spec
from node.backend.acl.tokens import using_token
from node.backend.fairness.scheduler import batches
from node.backend.interface import Backend, ViewEvent, backend_of
from node.backend.protocol.declarations import OperatorRpc, call_operator
from node.backend.state_reads.observable import Observable
from node.backend.state_reads.views import Rows, canonical, merge
from node.errors import NodeError, NoPath
from node.jobs import AgentJob
from node.tasks import Tasks
from proxy.net.jobs import record_success
from raftstate.model.values.clusters import describe_cluster

log = logging.getLogger("lictor.agent.views")

IDLE_TIMEOUT_S = 60.0
"""How long an unused view is kept for the next reader."""
RETRY_DELAY_S = 0.5
CLUSTER = "@cluster"
"""The parameter that selects a linked cluster. It is not passed to the query."""
REMOTE_WAIT_S = 1.0
"""How long a view of a linked cluster may delay its readers. After that it is empty until its rows arrive."""
OUTDATED_AFTER_S = 10.0
"""After this long without a leader, which is longer than an election takes, a health status may be stale."""


class View(Observable):
    """One watched query. Only the view's own task changes ``rows`` and ``index``."""

    def __init__(self, name: str, params: Mapping[str, Any]) -> None:
        super().__init__()
        self.name = name
        self.params = dict(params)
        self.cluster = str(params.get(CLUSTER, ""))
        """The linked cluster that is read; empty for the local one."""
        self.reports_index = not self.cluster and query_spec(name).reports_index
        """Whether a new index is a change, even with the same rows. See `QuerySpec.reports_index`."""
        self.error = ""
        """Why a linked cluster cannot be read."""
        self.is_unknown = False
        """Whether the view is empty only because a linked cluster cannot be read."""
        self.is_link_down = False
        """See ``ViewEvent.is_link_down``."""
        self.is_outdated = False
        """Whether a linked cluster has been unreachable or without a leader for `OUTDATED_AFTER_S`."""
        self._outdated_timer: asyncio.TimerHandle | None = None
        self.rows: Rows = {}
        self.index = 0
        """The highest index seen in the cluster's current incarnation."""
        self.incarnation = 0
        """Counts the times that the cluster's indexes have started again."""
        self.rows_index = 0
        """The index for blocking queries. It decreases if a snapshot restore changes the rows."""
        self.updates = 0
        """Counts the events that were applied."""
        self.connected = False
        self.refcount = 0
        self._memos: dict[Any, tuple[int, Any]] = {}
        self._mapped: dict[Any, dict[str, Any]] = {}
        self._stale: dict[Any, set[str]] = {}
        """For each name in ``_mapped``, the keys of the rows that changed since it was computed."""
        self._revision = 0
        self.is_live = True
        """False once the view has expired because it was unused. Its rows are then no longer updated."""

    def unchanged_check(self) -> Callable[[], bool]:
        """Return a function that tests whether the view is still live and unchanged since this call."""
        revision = self._revision
        return lambda: self._revision == revision and self.is_live

    @property
    def is_loaded(self) -> bool:
        """Whether the first rows have been received."""
        return self.index > 0

    @property
    def row(self) -> Any:
        """The single row of a result that is not a list; None if there is none."""
        return next(iter(self.rows.values()), None)

    async def ready(self, timeout_s: float) -> bool:
        """Wait for the first rows; return whether they arrived in time."""
        return await self.until(lambda: self.is_loaded, timeout_s)

    async def wait(self, min_index: int, timeout_s: float) -> None:
        """Return once ``rows_index`` differs from ``min_index``, the incarnation changes, or the time has passed."""
        incarnation = self.incarnation
        await self.until(lambda: self.rows_index != min_index or self.incarnation != incarnation, timeout_s)

    def typed[T](self, kind: type[T]) -> tuple[T, ...]:
        """Return the rows as model values in the query's order, converted once for each change."""
        return self.memo(("typed", kind), lambda: tuple(self.by_key(kind).values()))

    def by_key[T](self, kind: type[T]) -> dict[str, T]:
        """Return the rows as model values, by key."""
        return self.mapped(("by key", kind), lambda key, row: _typed(row, kind))

    def mapped[T](self, name: Any, compute: Callable[[str, Any], T]) -> dict[str, T]:
        """Return ``compute(key, row)`` for each row, by key in the query's order.

        The results are kept under ``name``: ``compute`` is called only for rows that have changed.
        """
        results = self._mapped.get(name)
        stale = self._stale.get(name)
        if results is None or stale is None:
            results = {key: compute(key, row) for key, row in self.rows.items()}
        elif stale:
            rows = self.rows
            same_keys = all(key in results and key in rows for key in stale)
            results = results | {key: compute(key, rows[key]) for key in stale if key in rows}
            if not same_keys:  # rows were added or removed, so restore the query's order
                results = dict(zip(rows, map(results.__getitem__, rows), strict=True))
        self._mapped[name] = results
        self._stale[name] = set()
        return cast("dict[str, T]", results)

    async def mapped_in_turns[T](self, name: Any, compute: Callable[[str, Any], T]) -> dict[str, T]:
        """Like `mapped`, with pauses. Concurrent callers share the work. Do not keep the result across a wait."""
        if name not in self._stale:
            self._mapped[name] = dict.fromkeys(self.rows)
            self._stale[name] = set(self.rows)
        async for keys in batches(list(self._stale[name])):
            results = self._mapped[name]
            stale = self._stale.get(name, set())
            for key in keys:
                if key in stale and key in results and key in self.rows:
                    results[key] = compute(key, self.rows[key])
                    stale.remove(key)
        return self.mapped(name, compute)

    def memo[T](self, key: Any, compute: Callable[[], T]) -> T:
        """Return the result of ``compute``, computed once for each change of the view."""
        cached = self._memos.get(key)
        if cached is None or cached[0] != self._revision:
            cached = (self._revision, compute())
            self._memos[key] = cached
        return cast(T, cached[1])

    def apply(self, event: ViewEvent, *, is_unknown: bool = False) -> None:
        """Apply one event of the stream, and notify waiters and listeners."""
        self.updates += 1
        rows = merge(self.rows, event)
        changed = not self.is_loaded or not event.reset or rows != self.rows or is_unknown != self.is_unknown
        changed |= event.is_link_down != self.is_link_down
        changed |= self.reports_index and event.index != self.rows_index
        if event.is_new_incarnation:
            self.incarnation += 1
            self.index = 0
            changed = True
        self.rows = rows
        self.is_unknown = is_unknown
        self.is_link_down = event.is_link_down
        # The index never decreases, even after switching to a server that is behind.
        self.index = max(self.index, event.index, 1)
        self.rows_index = max(event.index, 1 if changed else self.rows_index)
        if changed:
            self._revision += 1
            self._memos.clear()
            if event.reset:
                self._stale.clear()
            for stale in self._stale.values():
                stale.update(event.upserts, event.deletes)
            self.notify()
        else:
            self.wake()

    def fail(self, error: str, *, keep_rows: bool = True, is_link_down: bool = False) -> None:
        """Record that a linked cluster cannot be read. Readers do not wait for it any longer."""
        changed = (error, is_link_down) != (self.error, self.is_link_down)
        self.error = error
        self.is_link_down = is_link_down
        if not (keep_rows and self.is_loaded):
            self.apply(ViewEvent(0, True, {}, is_link_down=is_link_down), is_unknown=True)
        if changed:
            self.notify()

    def follow_leader(self, *, has_leader: bool) -> None:
        """Record whether the rows of a linked cluster are known to come from a cluster with a leader."""
        if has_leader and self._outdated_timer is not None:
            self._outdated_timer.cancel()
            self._outdated_timer = None
            self._set_outdated(False)
        elif not has_leader and self._outdated_timer is None:
            self._outdated_timer = asyncio.get_running_loop().call_later(OUTDATED_AFTER_S, self._set_outdated, True)

    def _set_outdated(self, is_outdated: bool) -> None:
        if is_outdated != self.is_outdated:
            self.is_outdated = is_outdated
            self.notify()


def _typed[T](row: Any, kind: type[T]) -> T:
    return row if type(row) is kind else msgspec.convert(row, kind, from_attributes=False)


class Views:
    """All views of this node."""

    def __init__(self, backend: Backend, *, idle_s: float = IDLE_TIMEOUT_S) -> None:
        self._backend = backend
        self._idle_s = idle_s
        self._views: dict[str, tuple[View, asyncio.Task[Any]]] = {}
        self._expiry: dict[str, asyncio.TimerHandle] = {}
        self._keeps_idle = True
        self._tasks = Tasks("agent views")

    def __len__(self) -> int:
        return len(self._views)

    async def call_operator[A](self, rpc: OperatorRpc[A]) -> A:
        """Make an RPC to the servers, for data that no view has. Raises the errors of :mod:`node.errors`."""
        return await call_operator(self._backend, rpc)

    def acquire(self, name: str, params: Mapping[str, Any] | None = None) -> View:
        """Return the view, held until :meth:`release`."""
        key = canonical(name, params)
        if (timer := self._expiry.pop(key, None)) is not None:
            timer.cancel()
        existing = self._views.get(key)
        if existing is None:
            view = View(name, params or {})
            watch = self._watch_remote if view.cluster else self._watch
            existing = (view, self._tasks.start_job(AgentJob.VIEW, partial(watch, view)))
            self._views[key] = existing
        existing[0].refcount += 1
        return existing[0]

    def release(self, view: View) -> None:
        """Release a view from :meth:`acquire`."""
        view.refcount -= 1
        key = canonical(view.name, view.params)
        existing = self._views.get(key)
        if view.refcount == 0 and existing is not None and existing[0] is view:
            idle_s = self._idle_s if self._keeps_idle else 0.0
            self._expiry[key] = asyncio.get_running_loop().call_later(idle_s, self._expire, key)

    def is_loaded(self, name: str, params: Mapping[str, Any]) -> bool:
        """Whether a query has a view with rows."""
        existing = self._views.get(canonical(name, params))
        return existing is not None and existing[0].is_loaded

    def keep_idle(self, keep: bool) -> None:
        """Set whether unused views are kept for a while. If not, they end now, which frees their subscriptions."""
        self._keeps_idle = keep
        for key, timer in () if keep else tuple(self._expiry.items()):
            timer.cancel()
            self._expire(key)

    @asynccontextmanager
    async def acquired(
        self, name: str, params: Mapping[str, Any] | None = None, *, timeout_s: float = 5.0
    ) -> AsyncIterator[View]:
        """Acquire a view and wait for its rows. Raises :class:`node.errors.NodeError` when none arrive in time."""
        view = self.acquire(name, params)
        try:
            if not await view.ready(timeout_s):
                raise NodeError(f"No cluster leader: no result for {name} has been received yet; retry in a moment")
            yield view
        finally:
            self.release(view)

    async def close(self) -> None:
        """End all views."""
        for timer in self._expiry.values():
            timer.cancel()
        self._expiry.clear()
        self._views.clear()
        await self._tasks.close()

    def _expire(self, key: str) -> None:
        self._expiry.pop(key, None)
        existing = self._views.get(key)
        if existing is not None and existing[0].refcount == 0:
            del self._views[key]
            existing[0].is_live = False
            existing[1].cancel()

    async def _watch(self, view: View) -> None:
        while True:
            try:
                await self._subscribe(view)
            except NodeError as error:
                log.warning("view %s %s: %s; keeping the last known data and retrying", view.name, view.params, error)
            finally:
                view.connected = False
            await asyncio.sleep(RETRY_DELAY_S)

    async def _watch_remote(self, view: View) -> None:
        params = {key: value for key, value in view.params.items() if key != CLUSTER}
        text = f"waiting for {describe_cluster(view.cluster)}"
        timer = asyncio.get_running_loop().call_later(REMOTE_WAIT_S, view.fail, text)
        try:
            while True:
                try:
                    with using_token(""):  # the view is shared, so it must not depend on its first reader's token
                        events = backend_of(self._backend, view.cluster).subscribe(view.name, params)
                        async with aclosing(cast("Any", events)):
                            async for event in events:
                                timer.cancel()
                                had_error = bool(view.error)
                                view.connected = True
                                view.error = ""
                                view.apply(event)
                                view.follow_leader(has_leader=event.has_leader)
                                record_success()
                                if had_error:
                                    view.notify()
                except NodeError as error:
                    timer.cancel()
                    if str(error) != view.error:
                        log.warning("view %s %s: %s; retrying", view.name, params, error)
                    is_unlinked = isinstance(error, NoPath) and error.reason == NoPath.UNKNOWN
                    view.follow_leader(has_leader=False)
                    view.fail(str(error), keep_rows=not is_unlinked, is_link_down=isinstance(error, NoPath))
                finally:
                    view.connected = False
                await asyncio.sleep(RETRY_DELAY_S)
        finally:
            timer.cancel()

    async def _subscribe(self, view: View) -> None:
        # Closing the generator at once ends the stream on the server.
        async with aclosing(cast("Any", self._backend.subscribe(view.name, view.params))) as stream:
            async for event in stream:
                view.connected = True
                view.apply(event)
                record_success()


class ViewSource(Protocol):
    """Where a reader gets its views."""

    def acquire(self, name: str, params: Mapping[str, Any] | None = None) -> View:
        """Return the view, held until :meth:`release`."""

    def release(self, view: View) -> None:
        """Release a view from :meth:`acquire`."""


class ViewSet:
    """The views that one reader has acquired; ``listener`` is called whenever any of them changes."""

    def __init__(self, views: ViewSource, listener: Callable[[], None]) -> None:
        self._views = views
        self._listener = listener
        self._unsubscribers: dict[View, list[Callable[[], None]]] = {}
        """One unsubscribe function for each time that a view was acquired."""

    def acquire(self, name: str, params: Mapping[str, Any] | None = None, *, cluster: str = "") -> View:
        """Watch a query, optionally in a linked cluster. A view that is acquired twice must be released twice."""
        view = self._views.acquire(name, {**(params or {}), CLUSTER: cluster} if cluster else params)
        self._unsubscribers.setdefault(view, []).append(view.listen(self._listener))
        return view

    def release(self, view: View) -> None:
        """Stop watching a view."""
        if unsubscribers := self._unsubscribers.get(view):
            unsubscribers.pop()()
            if not unsubscribers:
                del self._unsubscribers[view]
            self._views.release(view)

    def release_all(self) -> None:
        """Stop watching all views."""
        while self._unsubscribers:
            self.release(next(reversed(self._unsubscribers)))
