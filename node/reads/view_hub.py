"""Views that subscribers share: a query with many subscribers is run, compared and encoded once for each change.

A subscriber that was connected to another server sends the index that it has. Rows are equal at equal indexes on
every server, so it gets only later changes, or the whole view if this server's history does not reach back that far.

Changes for thousands of subscribers, or of thousands of views after a restore, are processed in slices of a few
milliseconds, so that raft, heartbeats and requests are served in between.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any, Protocol

from node.backend import ViewEvent
from node.errors import Unreachable
from node.reads.views import Rows, canonical, difference, put_changed, rows_of
from node.rpc.server import Feed

if TYPE_CHECKING:
    from raftstate.state.answer import Answer
    from raftstate.state.catalog_queries import ChangedInstances
    from raftstate.state.changes import WatchKey

log = logging.getLogger("lictor.views")

HISTORY_EVENTS = 64
LAG_WAIT_S = 2.0
"""How long a server that lags behind a subscriber may take to catch up, before the subscriber must try another."""
REFRESH_PAUSE_MAX_S = 0.05
THROTTLED_VIEWS = frozenset({"catalog.node_rows", "health.node"})
"""Per-node views, which an agent compares with its own registrations. They are refreshed less often: on a node with
thousands of services, a refresh takes tens of milliseconds and every registration is a change."""
THROTTLED_PAUSE_FACTOR, THROTTLED_PAUSE_MAX_S = 20, 1.0
SLICE_S = 0.004
SUBSCRIBERS_PER_BATCH = 16
"""Subscribers that are served between two refreshes of views, so that neither kind of work starves the other."""


class Source(Protocol):
    """Runs queries."""

    def ask(self, name: str, params: Mapping[str, Any]) -> Answer:
        """Run a query."""

    def mark(self) -> Any:
        """Return a marker for the current state, for `changed`."""

    def changed(self, name: str, params: Mapping[str, Any], mark: Any) -> ChangedInstances | None:
        """Return what has changed since a marker; None if the query must be rerun."""


Stop = Callable[[], None]
Listen = Callable[[Iterable["WatchKey"], Callable[[], None]], Stop]
"""(keys, callback) -> an unsubscribe function. The callback is called whenever one of the keys changes."""


class _FedSubscriber:
    """A subscriber over RPC. It has no backlog: when it is served, it gets all changes since `step`."""

    __slots__ = ("_feed", "behind", "step", "view")

    def __init__(self, view: _View, feed: Feed) -> None:
        self.view, self._feed = view, feed
        self.step = 0
        self.behind = False
        """Whether its peer has stopped reading. It is served as soon as the peer resumes."""
        feed.on_writable = self._writable

    def _writable(self) -> None:
        if self.behind:
            self.behind = False
            self.serve()

    def begin(self, index: int) -> None:
        self._send(self.view.since(index) if index else None)

    def serve(self) -> None:
        """Send the changes that the peer has not received, if it is reading."""
        if self.step == self.view.step or self.behind:
            return
        if self._feed.writable:
            self._send(self.view.after(self.step))
        else:
            self.behind = True

    def _send(self, events: Iterable[ViewEvent] | None) -> None:
        self.step = self.view.step
        for event in (self.view.whole(),) if events is None else events:
            self._feed.send(event.packed)

    def fail(self, error: BaseException) -> None:
        self._feed.fail(_failed(error))


def _failed(error: BaseException) -> Unreachable:
    return Unreachable(f"this server failed to run the query ({error!r}): see its log")


class _View:
    """One subscribed query. Only `refresh` changes `rows`, `index`, `step` and `history`."""

    def __init__(self, key: str, name: str, params: Mapping[str, Any], source: Source) -> None:
        self.key, self.name, self.params = key, name, params
        self._source, self._mark = source, source.mark()
        answer = source.ask(name, params)
        self.watch = answer.watch
        self.rows: Rows = rows_of(name, answer.value)
        self.index = answer.index
        self.step = 1
        """Counts the changes seen here. Unlike the index, it never decreases, even after a restore."""
        self.history: deque[ViewEvent] = deque(maxlen=HISTORY_EVENTS)
        self.known_from = self.index
        """The deltas in `history` cover the range from this index to `index`."""
        self.readers = 0
        """Subscribers in this process."""
        self.fed: set[_FedSubscriber] = set()
        self.stop_listening: Stop = _noop
        self.touched = False
        """Whether a refresh is scheduled."""
        self.owed = 0
        """The number of RPC subscribers waiting to be served."""
        self.next_refresh_at = 0.0
        self._whole: ViewEvent | None = None
        self._news = asyncio.Event()
        self._failure: BaseException | None = None

    async def changed(self) -> None:
        """Wait for a change. Raises Unreachable once the query has failed."""
        if self._failure is None:
            await self._news.wait()
        if self._failure is not None:
            raise _failed(self._failure)

    def notify(self, failure: BaseException | None = None) -> None:
        """Wake the readers."""
        self._failure = failure
        self._news.set()
        self._news.clear()

    def end(self) -> None:
        """Stop listening, and drop the callback, which refers to this view."""
        stop, self.stop_listening = self.stop_listening, _noop
        stop()

    def whole(self) -> ViewEvent:
        if self._whole is None:
            self._whole = ViewEvent(self.index, True, self.rows)
        return self._whole

    def since(self, index: int) -> Iterable[ViewEvent] | None:
        """Return the deltas after an index, or None when they are not all known."""
        if not self.known_from <= index <= self.index:
            return None
        return [event for event in self.history if event.index > index]

    def after(self, step: int) -> Iterable[ViewEvent] | None:
        """Return the deltas after a step, or None when they are not all known."""
        missed, known = self.step - step, len(self.history)
        return None if missed > known else tuple(islice(self.history, known - missed, None))

    def refresh(self) -> bool:
        """Apply the changes, or rerun the query; return whether its rows changed."""
        since, self._mark, before = self._mark, self._source.mark(), self.index
        changed = self._source.changed(self.name, self.params, since)
        if changed is not None and changed.watch == self.watch:
            if self._whole is not None:
                self.rows = dict(self.rows)  # copy, so that the rows in `_whole` are not modified
            upserts, deletes = put_changed(self.rows, changed.rows)
            self.index = changed.index
        else:
            answer = self._source.ask(self.name, self.params)
            after = rows_of(self.name, answer.value)
            upserts, deletes = difference(self.rows, after)
            self.rows, self.index, self.watch = after, answer.index, answer.watch
        self._whole = None
        if self.index < before:
            # A restore moved the index back, so earlier deltas belong to the previous state.
            self.history.clear()
            self.known_from = before + 1
            event = self.whole()
        elif upserts or deletes:
            if len(self.history) == HISTORY_EVENTS:
                self.known_from = self.history[0].index
            event = ViewEvent(self.index, False, upserts, deletes)
            self.history.append(event)
        else:
            return False
        self.step += 1
        self.notify()
        return True


def _noop() -> None:
    pass


class ViewHub:
    """All views of one node. Their changes are processed in short time slices."""

    def __init__(self, source: Source, listen: Listen, applied_index: Callable[[], int]) -> None:
        self._source, self._listen, self._applied_index = source, listen, applied_index
        self._views: dict[str, _View] = {}
        self._stale: deque[_View] = deque()
        self._owed: deque[_FedSubscriber] = deque()
        self._slice_scheduled = False
        self._closed = False

    def __len__(self) -> int:
        return len(self._views)

    async def subscribe(
        self, name: str, params: Mapping[str, Any] | None = None, *, from_index: int = 0
    ) -> AsyncIterator[ViewEvent]:
        """Yield the view's events: those after `from_index` if the history has them, else first the whole view."""
        view = self._open(name, dict(params or {}))
        view.readers += 1
        try:
            if from_index > self._applied_index():
                await self._catch_up(view, from_index)
            events = view.since(from_index) if from_index else None
            while True:
                step = view.step
                for event in (view.whole(),) if events is None else events:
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
        subscriber = _FedSubscriber(view, feed)
        view.fed.add(subscriber)
        feed.on_close = lambda: self._leave(subscriber)
        subscriber.begin(from_index)
        return True

    def _leave(self, subscriber: _FedSubscriber) -> None:
        subscriber.view.fed.discard(subscriber)
        self._drop_if_idle(subscriber.view)

    def _drop_if_idle(self, view: _View) -> None:
        if not view.readers and not view.fed and self._views.get(view.key) is view:
            del self._views[view.key]
            view.end()

    def _open(self, name: str, params: Mapping[str, Any]) -> _View:
        key = canonical(name, params)
        view = self._views.get(key)
        if view is None:
            view = self._views[key] = _View(key, name, params, self._source)
            self._listen_for(view)
        return view

    def _listen_for(self, view: _View) -> None:
        view.stop_listening()
        view.stop_listening = self._listen(view.watch, lambda: self._touched(view))

    @staticmethod
    async def _catch_up(view: _View, index: int) -> None:
        """Wait while this server is behind a subscriber: older rows would replace newer ones."""
        try:
            async with asyncio.timeout(LAG_WAIT_S):
                while view.index < index:
                    await view.changed()
        except TimeoutError:
            raise Unreachable("this server is behind the index that the client holds: try another server") from None

    # -- processing of changes -------------------------------------------------------------------------------------

    def _touched(self, view: _View) -> None:
        """Schedule a refresh. Called while a command is being applied, so it does nothing else."""
        if not view.touched:
            view.touched = True
            self._plan(view)

    def _plan(self, view: _View) -> None:
        """Schedule the refresh of a changed view, after the subscribers that are still waiting to be served.

        A view that keeps changing pauses after each refresh for twice its duration, and coalesces the changes.
        """
        if view.owed:
            return  # rescheduled when the last of them has been served
        loop = asyncio.get_running_loop()
        if view.next_refresh_at > loop.time():
            loop.call_at(view.next_refresh_at, self._due, view)
        else:
            self._due(view)

    def _due(self, view: _View) -> None:
        self._stale.append(view)
        self._schedule_slice()

    def _schedule_slice(self) -> None:
        if not self._slice_scheduled and not self._closed and (self._stale or self._owed):
            self._slice_scheduled = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        self._slice_scheduled = False
        ends = time.perf_counter() + SLICE_S
        while self._stale or self._owed:
            if self._stale:
                self._refresh(self._stale.popleft())
            for _ in range(min(SUBSCRIBERS_PER_BATCH, len(self._owed))):
                self._serve(self._owed.popleft())
            if time.perf_counter() >= ends:
                break
        self._schedule_slice()

    def _refresh(self, view: _View) -> None:
        if self._views.get(view.key) is not view:
            return
        view.touched = False
        began = time.perf_counter()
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
            self._owed.extend(view.fed)
            view.owed = len(view.fed)
        took_s = time.perf_counter() - began
        pause_s = min(REFRESH_PAUSE_MAX_S, 2 * took_s)
        if view.name in THROTTLED_VIEWS:
            pause_s = min(THROTTLED_PAUSE_MAX_S, THROTTLED_PAUSE_FACTOR * took_s)
        view.next_refresh_at = asyncio.get_running_loop().time() + pause_s

    def _serve(self, subscriber: _FedSubscriber) -> None:
        view = subscriber.view
        if subscriber in view.fed:
            subscriber.serve()
        view.owed -= 1
        if not view.owed and view.touched:
            self._plan(view)

    def _fail(self, view: _View, error: BaseException) -> None:
        del self._views[view.key]
        view.end()
        view.notify(error)
        for fed in tuple(view.fed):
            fed.fail(error)

    async def close(self) -> None:
        """End all views. Tasks that wait for an event have to be cancelled by their owners."""
        self._closed = True
        for view in self._views.values():
            view.end()
        self._views.clear()
        self._stale.clear()
        self._owed.clear()
