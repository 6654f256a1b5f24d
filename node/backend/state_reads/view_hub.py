"""Views that subscribers share: a query with many subscribers is run, compared and encoded once for each change.

A subscriber that was connected to another server sends the index that it has. All servers have the same rows at a
given index, so the subscriber gets only later changes, or the whole view if this server's history does not reach back
that far.

Changes for thousands of subscribers, or of thousands of views after a restore, are processed in slices of a few
milliseconds, so that raft, heartbeats and requests are served in between.
"""

import asyncio
import json
import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from itertools import islice
from typing import Any, Protocol

from node.backend.acl.queries import query_spec
from node.backend.interface import ViewEvent
from node.backend.rpc.methods import Feed
from node.backend.state_reads.views import Rows, apply_changes, canonical, difference, rows_of, split_canonical
from node.errors import NodeError, Unreachable
lazy from raftstate.state.catalog_queries import ChangedRows
lazy from raftstate.state.changes import WatchKey
lazy from raftstate.state.result import ReadResult

log = logging.getLogger("lictor.views")

HISTORY_EVENTS = 64
LAG_WAIT_S = 2.0
"""How long a subscriber waits for a lagging server to catch up. After that, it must try another server."""
REFRESH_PAUSE_MAX_S = 0.05
THROTTLED_PAUSE_FACTOR = 20
THROTTLED_PAUSE_MAX_S = 1.0
SLICE_S = 0.004
SUBSCRIBERS_PER_BATCH = 16
"""The number of subscribers served between two view refreshes, so that neither kind of work starves the other."""


class Source(Protocol):
    """Runs queries."""

    def query(self, name: str, params: Mapping[str, Any]) -> ReadResult:
        """Run a query."""

    def index_of(self, watch: Iterable[WatchKey]) -> int:
        """Return the index of the last change to these keys."""

    def mark(self) -> Any:
        """Return a marker for the current state, for `changed`."""

    def changed(self, name: str, params: Mapping[str, Any], mark: Any) -> ChangedRows | None:
        """Return what has changed since a marker; None if the query must be rerun."""


Stop = Callable[[], None]
Listen = Callable[[Iterable["WatchKey"], Callable[[], None]], Stop]
"""(keys, callback) -> an unsubscribe function. The callback is called whenever one of the keys changes."""


class _RpcSubscriber:
    """A subscriber over RPC. Nothing is queued for it: when it is served, it gets all changes since `step`."""

    __slots__ = ("_feed", "is_blocked", "step", "view")

    def __init__(self, view: _View, feed: Feed) -> None:
        self.view = view
        self._feed = feed
        self.step = 0
        self.is_blocked = False
        """Whether its peer has stopped reading. It is served as soon as the peer resumes."""
        feed.on_writable = self._writable

    def _writable(self) -> None:
        if self.is_blocked:
            self.is_blocked = False
            self.serve()

    def start(self, index: int) -> None:
        self._send(self.view.since(index) if index else None)

    def serve(self) -> None:
        """Send the changes that the peer has not received, if it is reading."""
        if self.step == self.view.step or self.is_blocked:
            return
        if self._feed.writable:
            self._send(self.view.after(self.step))
        else:
            self.is_blocked = True

    def _send(self, events: Iterable[ViewEvent] | None) -> None:
        self.step = self.view.step
        for event in (self.view.snapshot(),) if events is None else events:
            self._feed.send(event.packed)

    def fail(self, error: BaseException) -> None:
        self._feed.fail(_query_error(error))


def _query_error(error: BaseException) -> Unreachable:
    return Unreachable(f"this server failed to run the query ({error!r}): see its log")


class _View:
    """One subscribed query. Only `refresh` changes `rows`, `index`, `step` and `history`."""

    def __init__(self, key: str, name: str, params: Mapping[str, Any], source: Source) -> None:
        self.key = key
        self.name = name
        self.params = params
        self._source = source
        self._mark = source.mark()
        result = source.query(name, params)
        self.watch = result.watch
        self.rows: Rows = rows_of(name, result.value)
        self.index = result.index
        self.step = 1
        """Counts the changes seen here. Unlike the index, it never decreases, even after a restore."""
        self.history: deque[ViewEvent] = deque(maxlen=HISTORY_EVENTS)
        self.history_start = self.index
        """The deltas in `history` cover the range from this index to `index`."""
        self.readers = 0
        """Subscribers in this process."""
        self.rpc_subscribers: set[_RpcSubscriber] = set()
        self.stop_listening: Stop = _noop
        self.is_dirty = False
        """Whether a refresh is scheduled."""
        self.unserved = 0
        """The number of RPC subscribers waiting to be served."""
        self.next_refresh_at = 0.0
        self._snapshot: ViewEvent | None = None
        self._changed_event = asyncio.Event()
        self._failure: BaseException | None = None

    async def changed(self) -> None:
        """Wait for a change. Raises Unreachable once the query has failed."""
        if self._failure is None:
            await self._changed_event.wait()
        if self._failure is not None:
            raise _query_error(self._failure)

    def notify(self, failure: BaseException | None = None) -> None:
        """Wake the readers."""
        self._failure = failure
        self._changed_event.set()
        self._changed_event.clear()

    def close(self) -> None:
        """Stop listening, and drop the callback to break a reference cycle."""
        stop = self.stop_listening
        self.stop_listening = _noop
        stop()

    def snapshot(self) -> ViewEvent:
        if self._snapshot is None:
            self._snapshot = ViewEvent(self.index, True, self.rows)
        return self._snapshot

    def since(self, index: int) -> Iterable[ViewEvent] | None:
        """Return the deltas after an index, or None when they are not all known."""
        if not self.history_start <= index <= self.index:
            return None
        if self.history_start < index < (self.history[0].index if self.history else self.index):
            return None  # the index may be from before a restore, if this view was opened after it
        return [event for event in self.history if event.index > index]

    def after(self, step: int) -> Iterable[ViewEvent] | None:
        """Return the deltas after a step, or None when they are not all known."""
        missed = self.step - step
        known = len(self.history)
        return None if missed > known else tuple(islice(self.history, known - missed, None))

    def refresh(self) -> bool:
        """Apply the changes, or rerun the query; return whether there is an event for the subscribers."""
        previous_mark = self._mark
        previous_index = self.index
        self._mark = self._source.mark()
        changed = self._source.changed(self.name, self.params, previous_mark)
        if changed is not None and changed.watch == self.watch:
            if self._snapshot is not None:
                self.rows = dict(self.rows)  # copy, so that the rows in `_snapshot` are not modified
            upserts, deletes = apply_changes(self.rows, changed.rows)
            self.index = changed.index
        else:
            result = self._source.query(self.name, self.params)
            new_rows = rows_of(self.name, result.value)
            upserts, deletes = difference(self.rows, new_rows)
            self.rows = new_rows
            self.index = result.index
            self.watch = result.watch
        self._snapshot = None
        if self.index < previous_index:
            # A restore moved the index back, so earlier deltas belong to the previous state.
            self.history.clear()
            self.history_start = previous_index + 1
            event = self.snapshot()
        elif upserts or deletes or (self.index > previous_index and query_spec(self.name).reports_index):
            if len(self.history) == HISTORY_EVENTS:
                self.history_start = self.history[0].index
            event = ViewEvent(self.index, False, upserts, deletes)
            self.history.append(event)
        else:
            return False
        self.step += 1
        self.notify()
        return True


def _noop() -> None:
    pass


def refresh_pause_s(query: str, refresh_s: float) -> float:
    """Return the pause after a view's refresh, which limits its share of the event loop."""
    if query_spec(query).is_throttled:
        return min(THROTTLED_PAUSE_MAX_S, THROTTLED_PAUSE_FACTOR * refresh_s)
    return min(REFRESH_PAUSE_MAX_S, 2 * refresh_s)


class ViewHub:
    """All views of one node. Their changes are processed in short time slices."""

    def __init__(self, source: Source, listen: Listen, applied_index: Callable[[], int]) -> None:
        self._source = source
        self._listen = listen
        self._applied_index = applied_index
        self._views: dict[str, _View] = {}
        self._stale: deque[_View] = deque()
        self._unserved: deque[_RpcSubscriber] = deque()
        self._slice_scheduled = False
        self._closed = False

    def __len__(self) -> int:
        return len(self._views)

    async def subscribe(
        self, name: str, params: Mapping[str, Any] | None = None, *, from_index: int = 0
    ) -> AsyncIterator[ViewEvent]:
        """Yield the view's events after `from_index`. If the history lacks them, start with the whole view."""
        view = self._open(name, dict(params or {}))
        view.readers += 1
        try:
            if from_index > self._applied_index():
                await self._catch_up(view, from_index)
            events = view.since(from_index) if from_index else None
            while True:
                step = view.step
                for event in (view.snapshot(),) if events is None else events:
                    yield event
                while view.step == step:
                    await view.changed()
                events = view.after(step)
        finally:
            view.readers -= 1
            self._drop_if_idle(view)

    def feed(self, name: str, params: Mapping[str, Any], from_index: int, feed: Feed) -> bool:
        """Feed a view to an RPC stream. Return False if this server is behind the index that the peer holds."""
        if from_index > self._applied_index():
            return False
        view = self._open(name, params)
        subscriber = _RpcSubscriber(view, feed)
        view.rpc_subscribers.add(subscriber)
        feed.on_close = lambda: self._unsubscribe(subscriber)
        subscriber.start(from_index)
        return True

    def current_index(self, key: str) -> int:
        """Return the index that a view with `QuerySpec.reports_index` has now; 0 if there is no such view.

        The pruning of tombstones raises an index without waking the view, so this does that.
        """
        if (view := self._views.get(key)) is None:
            return self._index_of_closed(*split_canonical(key))
        if (index := self._source.index_of(view.watch)) != view.index:
            self._mark_dirty(view)
        return index

    def _index_of_closed(self, name: str, params: str) -> int:
        try:
            return self._source.query(name, json.loads(params)).index if query_spec(name).reports_index else 0
        except NodeError, ValueError:
            return 0

    def _unsubscribe(self, subscriber: _RpcSubscriber) -> None:
        subscriber.view.rpc_subscribers.discard(subscriber)
        self._drop_if_idle(subscriber.view)

    def _drop_if_idle(self, view: _View) -> None:
        if not view.readers and not view.rpc_subscribers and self._views.get(view.key) is view:
            del self._views[view.key]
            view.close()

    def _open(self, name: str, params: Mapping[str, Any]) -> _View:
        key = canonical(name, params)
        view = self._views.get(key)
        if view is None:
            view = _View(key, name, params, self._source)
            self._views[key] = view
            self._listen_for(view)
        return view

    def _listen_for(self, view: _View) -> None:
        view.stop_listening()
        view.stop_listening = self._listen(view.watch, lambda: self._mark_dirty(view))

    @staticmethod
    async def _catch_up(view: _View, index: int) -> None:
        """Wait while this server is behind a subscriber: older rows would replace newer ones."""
        try:
            async with asyncio.timeout(LAG_WAIT_S):
                while view.index < index:
                    await view.changed()
        except TimeoutError:
            raise Unreachable(
                "this server has not reached the index that the client has seen: try another server"
            ) from None

    # -- processing of changes -------------------------------------------------------------------------------------

    def _mark_dirty(self, view: _View) -> None:
        """Schedule a refresh. Called while a command is being applied, so it must not run the query yet."""
        if not view.is_dirty:
            view.is_dirty = True
            self._schedule_refresh(view)

    def _schedule_refresh(self, view: _View) -> None:
        """Schedule the refresh of a changed view, after the subscribers that are still waiting to be served.

        After each refresh, a view pauses for `refresh_pause_s`. Changes meanwhile are coalesced.
        """
        if view.unserved:
            return  # rescheduled when the last of them has been served
        loop = asyncio.get_running_loop()
        if view.next_refresh_at > loop.time():
            loop.call_at(view.next_refresh_at, self._enqueue, view)
        else:
            self._enqueue(view)

    def _enqueue(self, view: _View) -> None:
        self._stale.append(view)
        self._schedule_slice()

    def _schedule_slice(self) -> None:
        if not self._slice_scheduled and not self._closed and (self._stale or self._unserved):
            self._slice_scheduled = True
            asyncio.get_running_loop().call_soon(self._run_slice)

    def _run_slice(self) -> None:
        self._slice_scheduled = False
        deadline = time.perf_counter() + SLICE_S
        while self._stale or self._unserved:
            if self._stale:
                self._refresh(self._stale.popleft())
            for _ in range(min(SUBSCRIBERS_PER_BATCH, len(self._unserved))):
                self._serve(self._unserved.popleft())
            if time.perf_counter() >= deadline:
                break
        self._schedule_slice()

    def _refresh(self, view: _View) -> None:
        if self._views.get(view.key) is not view:
            return
        view.is_dirty = False
        started_at = time.perf_counter()
        watch = view.watch
        try:
            changed = view.refresh()
        except Exception as error:
            # A bug in one query ends that view alone, with an error for its subscribers.
            log.exception("views: cannot refresh %s %s", view.name, view.params)
            self._fail(view, error)
            return
        if view.watch != watch:
            self._listen_for(view)
        if changed:
            self._unserved.extend(view.rpc_subscribers)
            view.unserved = len(view.rpc_subscribers)
        pause_s = refresh_pause_s(view.name, time.perf_counter() - started_at)
        view.next_refresh_at = asyncio.get_running_loop().time() + pause_s

    def _serve(self, subscriber: _RpcSubscriber) -> None:
        view = subscriber.view
        if subscriber in view.rpc_subscribers:
            subscriber.serve()
        view.unserved -= 1
        if not view.unserved and view.is_dirty:
            self._schedule_refresh(view)

    def _fail(self, view: _View, error: BaseException) -> None:
        del self._views[view.key]
        view.close()
        view.notify(error)
        for subscriber in tuple(view.rpc_subscribers):
            subscriber.fail(error)

    async def close(self) -> None:
        """End all views. Tasks that wait for an event have to be cancelled by their owners."""
        self._closed = True
        for view in self._views.values():
            view.close()
        self._views.clear()
        self._stale.clear()
        self._unserved.clear()
