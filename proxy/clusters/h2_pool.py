# mypy: disable-error-code="explicit-override"
"""The pool of HTTP/2 connections to a cluster's instances.

All of the app's connections to an upstream share the pool. Each pooled connection runs over a stream of the
multiplexed (mux) session between two Lictor sidecars, or directly over TLS to a non-Lictor peer.
"""

import asyncio
from collections.abc import Collection
from functools import partial

from proxy.clusters.balancer import Instance, Key
from proxy.clusters.cluster import Cluster
from proxy.clusters.h1_pool import is_on, is_responsive, is_retiring, needs_session_choice
from proxy.errors import ConnectFailed, StreamClosed, StreamRefused
from proxy.http.h2.exchange import Upstream
from proxy.http.h2.upstream import Http2UpstreamConnection
from proxy.mux.core import MuxStream
from proxy.mux.session import MuxSession
from proxy.net.mypyc_hints import mypyc_attr

IDLE_TIMEOUT_S = 60.0
"""How long a connection is kept without a request."""
INITIAL_SIDECAR_STREAMS = 100
"""Concurrent streams allowed on a connection to a Lictor sidecar before its SETTINGS frame arrives."""
ACCEPT_TIMEOUT_S = 10.0
"""How long an instance's sidecar may take to accept a connection."""


@mypyc_attr(allow_interpreted_subclasses=True)
class Http2Source:
    """Provides the upstream connections for HTTP/2 requests."""

    def __init__(self, *, multiplexes: bool) -> None:
        self.multiplexes = multiplexes
        """False if each request needs a connection of its own."""

    def ready(self, instance: Instance) -> Upstream | None:
        """Return a connection that can open a stream now, or None if :meth:`connect` is needed."""
        raise NotImplementedError

    async def connect(self, instance: Instance) -> Upstream:
        """Return a connection that can open a stream. Raises :class:`~proxy.errors.ConnectFailed` or OSError."""
        raise NotImplementedError

    def release_unused(self, server: Upstream) -> None:
        """Release a connection from :meth:`connect` whose request ended before using it."""

    def stream_ended(self) -> None:
        """Note that a request has ended, which may make room for another."""


@mypyc_attr(allow_interpreted_subclasses=True)
class Http2Pool(Http2Source):
    """The connections to each instance of a cluster."""

    def __init__(self, cluster: Cluster, dialed: str = "") -> None:
        super().__init__(multiplexes=True)
        self.cluster = cluster
        self._dialed = dialed
        self._waiting: list[asyncio.Future[None]] = []
        """Requests waiting for a free stream, because the cluster is at its connection limit."""
        self._connections: dict[Key, list[Http2UpstreamConnection]] = {}
        """Connections that accept new streams, by instance, the newest last."""
        self._opening: dict[Http2UpstreamConnection, float] = {}
        """Deadlines of connections that no sidecar has accepted yet, the earliest first."""
        self._connecting: dict[Key, asyncio.Task[Exception | None]] = {}
        self._awaiting_settings: dict[Http2UpstreamConnection, asyncio.Future[None]] = {}
        """Connections waiting for the peer's SETTINGS frame.

        Each future completes when the frame arrives or the connection closes.
        """

    # Connections

    def available_connection(self, key: Key) -> Http2UpstreamConnection | None:
        """Return a connection that can open a stream."""
        for connection in reversed(self._connections.get(key, ())):
            if is_retiring(connection.endpoint.channel) or connection.has_many_resets:
                self._retire(key, connection)
                return self.available_connection(key)
            if connection.accepts_requests and is_responsive(connection.endpoint.channel):
                return connection
        return None

    def ready(self, instance: Instance) -> Http2UpstreamConnection | None:
        """Return a connection to the instance that can open a stream now, or None if :meth:`connect` is needed."""
        key = instance.key
        connection = self.available_connection(key)
        if connection is not None and not needs_session_choice(connection.endpoint.channel):
            return connection
        session = self.cluster.ready_session(instance)
        if session is None:
            return connection
        if (candidate := self._connection_on(session, key)) is not None:
            return candidate
        return connection if self.allows_no_streams(key) or self._at_limit(key) else self.open(session, instance)

    def _connection_on(self, session: MuxSession, key: Key) -> Http2UpstreamConnection | None:
        for connection in self._connections.get(key, ()):
            is_usable = connection.accepts_requests and not connection.has_many_resets
            if is_usable and is_on(connection.endpoint.channel, session):
                return connection
        return None

    def _at_limit(self, key: Key) -> bool:
        """Whether ``MaxConnections`` forbids another connection to an instance. It may always have one that works."""
        if not any(is_responsive(connection.endpoint.channel) for connection in self._connections.get(key, ())):
            return False
        cluster = self.cluster
        counts = [
            len(connections)
            for other_key, connections in self._connections.items()
            if not cluster.by_service or other_key.service == key.service
        ]
        return sum(counts) >= cluster.overrides.get(key.service, cluster.options).connections_max

    def stream_ended(self) -> None:
        """Wake the requests that are waiting for a free stream."""
        if self._waiting:
            waiters, self._waiting = self._waiting, []
            for waiter in waiters:
                _resolve(waiter)

    def release_unused(self, server: Upstream) -> None:
        """Offer the unused stream to other requests."""
        self.stream_ended()

    def allows_no_streams(self, key: Key) -> bool:
        """Whether an instance's settings allow no streams at all, which another connection would not change."""
        for connection in self._connections.get(key, ()):  # noqa: SIM110 - a generator would cost more
            if connection.allows_no_streams:
                return True
        return False

    def _retire(self, key: Key, connection: Http2UpstreamConnection) -> None:
        """Open no more streams on a connection. It closes when its last stream ends."""
        self._connections[key].remove(connection)
        connection.drain()
        self.stream_ended()

    def open(self, session: MuxSession, instance: Instance) -> Http2UpstreamConnection:
        """Open a connection as a stream of a session."""
        connection = self._new(instance.key, INITIAL_SIDECAR_STREAMS)
        events = _StreamEvents(self, instance, connection)
        endpoint = connection.endpoint
        endpoint.channel = self.cluster.open_stream(session, instance.key, self._dialed, endpoint, events)
        self._opening[connection] = asyncio.get_running_loop().time() + ACCEPT_TIMEOUT_S
        connection.endpoint.flush()
        return connection

    async def connect(self, instance: Instance) -> Http2UpstreamConnection:
        """Return a connection that can open a stream. Raises :class:`~proxy.errors.ConnectFailed` or OSError."""
        key = instance.key
        while True:
            if (connection := self.available_connection(key)) is not None:
                return connection
            if self.allows_no_streams(key):
                raise ConnectFailed("refused", "is not accepting requests at the moment")
            task = self._connecting.get(key)
            if task is None and self._at_limit(key):
                self._waiting.append(asyncio.get_running_loop().create_future())
                await self._waiting[-1]
                continue
            if task is None:
                task = self._connecting[key] = self.cluster.tasks.spawn(self._dial(instance))
                task.add_done_callback(partial(self._on_dial_done, key))
            await asyncio.wait([task])  # shared with other requests, so not cancelled with this one
            if task.cancelled():
                raise ConnectFailed("closed", "the sidecar is closing")
            if (error := task.result()) is not None:
                try:
                    raise error
                finally:
                    del error, task  # break the reference cycle through the traceback

    def _on_dial_done(self, key: Key, task: asyncio.Task[Exception | None]) -> None:
        self._connecting.pop(key, None)

    async def _dial(self, instance: Instance) -> Exception | None:
        """Open a connection. On failure, return the error, which each waiting request raises."""
        try:
            result = await self.cluster.connect(instance, http2=True)
            if isinstance(result, MuxSession):
                if self._connection_on(result, instance.key) is None and not self._at_limit(instance.key):
                    self.open(result, instance)  # otherwise, the session has only paused
                return None
            connection = self._new(instance.key)
            connection.endpoint.channel = result
            result.attach(connection.endpoint)
            connection.endpoint.flush()
            await self._wait_for_settings(connection)
        except (ConnectFailed, OSError) as error:
            return error
        instance.owner.succeeded(instance)
        return None

    async def _wait_for_settings(self, connection: Http2UpstreamConnection) -> None:
        """Wait for the peer's SETTINGS frame, because the peer may close the connection if its stream limit is
        exceeded. Raises :class:`~proxy.errors.ConnectFailed`.
        """
        await self._awaiting_settings[connection]
        del self._awaiting_settings[connection]
        if connection.closed:
            raise ConnectFailed("lost", connection.failure or "it closed the connection immediately")

    def _new(self, key: Key, streams_before_settings: int = 0) -> Http2UpstreamConnection:
        """Return a new connection. If ``streams_before_settings`` is 0, the caller must await
        :meth:`_wait_for_settings`.
        """
        settings_received = None if streams_before_settings else asyncio.get_running_loop().create_future()
        connection = Http2UpstreamConnection(
            list_bytes_max=self.cluster.options.http.response_head_bytes_max,
            memory=self.cluster.memory,
            on_end=partial(self._ended, key),
            on_settings=partial(_resolve, settings_received) if settings_received is not None else None,
            streams_before_settings=streams_before_settings,
        )
        if settings_received is not None:
            self._awaiting_settings[connection] = settings_received
        self._connections.setdefault(key, []).append(connection)
        return connection

    def _ended(self, key: Key, connection: Http2UpstreamConnection, error: Exception | None) -> None:
        """Remove a connection that has ended.

        If its instance accepted the connection but never responded, report the instance as unreachable. Refused
        requests are reported separately.
        """
        self._opening.pop(connection, None)
        if (settings_received := self._awaiting_settings.get(connection)) is not None:
            _resolve(settings_received)
        connections = self._connections.get(key)
        if connections is not None and connection in connections:
            connections.remove(connection)
        self.stream_ended()
        if connection.received_any or isinstance(error, StreamRefused) or not connection.exchanges:
            return
        for balancer in self.cluster.balancers.values():
            instance = balancer.instances.get(key)
            if instance is not None:
                self.cluster.report_unreachable(instance, str(error) if error else "closed the connection")

    def accepted(self, connection: Http2UpstreamConnection) -> None:
        """Note that the instance's sidecar accepted a connection."""
        self._opening.pop(connection, None)

    # Timers

    def tick(self, now: float) -> None:
        """Abort connections that were not accepted in time. Called every second."""
        while self._opening:
            connection, deadline = next(iter(self._opening.items()))
            if deadline > now:
                break
            self._opening.pop(connection)
            connection.terminate(StreamClosed("the instance did not accept in time"))

    def sweep(self) -> None:
        """Close connections that have been idle for too long, or whose session is ending. Called periodically."""
        cutoff = asyncio.get_running_loop().time() - IDLE_TIMEOUT_S
        for key, connections in list(self._connections.items()):
            for connection in list(connections):
                idle = not connection.exchanges and 0 < connection.idle_since < cutoff
                if is_retiring(connection.endpoint.channel) or idle:
                    self._retire(key, connection)
            if not connections and key not in self._connecting:
                self._connections.pop(key, None)

    def retire(self, keys: Collection[Key]) -> None:
        """Open no more streams to instances that no longer exist."""
        for key in keys:
            for connection in list(self._connections.get(key, ())):
                self._retire(key, connection)

    def close(self) -> None:
        """Close each connection when its last stream ends."""
        self.retire(list(self._connections))


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class _StreamEvents:
    """Handles the acceptance or refusal of a mux stream that carries HTTP/2 (a ``StreamOwner``)."""

    def __init__(self, pool: Http2Pool, instance: Instance, connection: Http2UpstreamConnection) -> None:
        self._pool = pool
        self._instance = instance
        self._connection = connection

    def stream_accepted(self, stream: MuxStream) -> None:
        self._pool.accepted(self._connection)
        self._instance.owner.succeeded(self._instance)

    def stream_refused(self, stream: MuxStream, code: int, text: str) -> None:
        self._connection.endpoint.abort(StreamRefused(code, f"{self._instance.key.instance}: {text}"))

    def stream_closed(self, stream: MuxStream) -> None:
        pass  # the HTTP/2 connection learns of this through its channel
