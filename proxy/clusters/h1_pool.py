# mypy: disable-error-code="explicit-override"
"""The pool of HTTP/1.1 connections to a cluster's instances.

Between Lictor sidecars, each connection is a stream of a multiplexed TLS session (mux).
"""

from collections.abc import Collection
from time import monotonic
from typing import Final

from proxy.channels.peer_channel import NonMuxChannel
from proxy.clusters.balancer import Instance, Key
from proxy.clusters.cluster import Cluster
from proxy.errors import StreamClosed, StreamRefused
from proxy.http.h1.head import Http1Response
from proxy.http.h1.upstream import ResponseHandler, UpstreamConnection
from proxy.mux.core import MuxStream, set_calls
from proxy.mux.session import MuxSession
from proxy.net.channel import Channel, Data

IDLE_MAX: Final = 256
"""Maximum idle streams per instance. HTTP/2 clients often finish many requests at once, then start many more."""
IDLE_TIMEOUT_S = 60.0
"""How long a stream is kept without a request."""
ACCEPT_TIMEOUT_S = 10.0
"""How long an instance's sidecar may take to accept a stream."""


def is_retiring(channel: Channel) -> bool:
    """Whether a channel should not be reused: its session accepts no more streams, or its settings are outdated."""
    if isinstance(channel, MuxStream):
        return channel.retiring
    return isinstance(channel, NonMuxChannel) and channel.is_stale()


def is_responsive(channel: Channel) -> bool:
    """Whether a channel is not on a session that has stalled."""
    return not isinstance(channel, MuxStream) or channel.core.is_responsive()


def needs_session_choice(channel: Channel) -> bool:
    """Whether the cluster may prefer another session to that of a channel."""
    return isinstance(channel, MuxStream) and (channel.core.has_alternatives or not channel.core.is_responsive())


def is_on(channel: Channel, session: MuxSession) -> bool:
    """Whether a channel is a stream of a session."""
    return isinstance(channel, MuxStream) and channel.core is session.core


class Http1Source:
    """Provides the upstream connections for HTTP/1.1 requests."""

    def ready(self, instance: Instance, handler: ResponseHandler) -> UpstreamConnection | None:
        """Return a connection that is ready for a request, or None if :meth:`connect` is needed."""
        raise NotImplementedError

    async def connect(self, instance: Instance, handler: ResponseHandler) -> UpstreamConnection:
        """Establish a connection. Raises :class:`~proxy.errors.ConnectFailed` or OSError."""
        raise NotImplementedError

    def put_idle(self, instance: Instance, server: UpstreamConnection) -> None:
        """Take back a connection that could serve another request."""
        raise NotImplementedError


class Http1Pool(Http1Source):
    """The idle connections to each instance of a cluster."""

    def __init__(self, cluster: Cluster, dialed: str = "") -> None:
        self.cluster = cluster
        self._dialed = dialed
        self.idle: dict[Key, list[tuple[float, UpstreamConnection]]] = {}
        """The idle connections to each instance, oldest first, each with the time at which it became idle."""
        self.accept_timeout_s = ACCEPT_TIMEOUT_S
        self.opening: dict[_StreamEvents, float] = {}
        """Deadlines of streams that no sidecar has accepted yet, the earliest first."""

    def pop_idle(self, key: Key) -> UpstreamConnection | None:
        """Remove and return the most recently used idle connection, unless a session has to be chosen first."""
        idle = self.idle.get(key)
        while idle:
            server = idle[-1][1]
            if is_retiring(server.channel):
                idle.pop()
                server.close()
            elif server.lost:
                idle.pop()
            else:
                return None if needs_session_choice(server.channel) else idle.pop()[1]
        return None

    def _pop_idle_on(self, key: Key, session: MuxSession) -> UpstreamConnection | None:
        idle = self.idle.get(key, [])
        for index in range(len(idle) - 1, -1, -1):
            server = idle[index][1]
            if is_on(server.channel, session) and not server.lost:
                return idle.pop(index)[1]
        return None

    def put_idle(self, instance: Instance, server: UpstreamConnection) -> None:
        """Keep a connection for reuse if possible, and close those that have been idle for too long."""
        if is_retiring(server.channel) or instance.key not in self.cluster.keys:
            server.close()
            return
        now = monotonic()
        idle = self.idle.get(instance.key)
        if idle is None:
            idle = self.idle[instance.key] = []
        idle.append((now, server))
        set_calls(server.channel, 0)
        server.attach(self)
        while len(idle) > IDLE_MAX or (idle and idle[0][0] < now - IDLE_TIMEOUT_S):
            idle.pop(0)[1].close()

    def ready(self, instance: Instance, handler: ResponseHandler) -> UpstreamConnection | None:
        """Return a connection to an instance that is ready, or None if :meth:`connect` is needed."""
        server = self.pop_idle(instance.key)
        if server is None:
            session = self.cluster.ready_session(instance)
            if session is None:
                return None
            server = self._pop_idle_on(instance.key, session)
            if server is None:
                return self._open_stream(session, instance, handler)
        set_calls(server.channel, 1)
        server.attach(handler)
        return server

    async def connect(self, instance: Instance, handler: ResponseHandler) -> UpstreamConnection:
        """Make a connection to an instance. Raises :class:`~proxy.errors.ConnectFailed`."""
        result = await self.cluster.connect(instance)
        if isinstance(result, MuxSession):
            return self._open_stream(result, instance, handler)
        server = self._new(handler)
        server.channel = result
        result.attach(server)
        instance.owner.succeeded(instance)
        return server

    def _open_stream(self, session: MuxSession, instance: Instance, handler: ResponseHandler) -> UpstreamConnection:
        server = self._new(handler)
        events = _StreamEvents(self, instance, server)
        server.channel = self.cluster.open_stream(session, instance.key, self._dialed, server, events)
        self.opening[events] = monotonic() + self.accept_timeout_s
        return server

    def _new(self, handler: ResponseHandler) -> UpstreamConnection:
        return UpstreamConnection(handler, self.cluster.options.http, self.cluster.memory)

    def retire(self, keys: Collection[Key]) -> None:
        """Close the idle connections to instances that no longer exist."""
        for key in keys:
            for _, server in self.idle.pop(key, ()):
                server.close()

    def tick(self, now: float) -> None:
        """Abort streams that were not accepted in time, and close idle ones whose sidecar is draining. Called every
        second."""
        while self.opening:
            events, deadline = next(iter(self.opening.items()))
            if deadline > now:
                break
            del self.opening[events]
            events.time_out()
        for idle in self.idle.values():
            for entry in [item for item in idle if is_retiring(item[1].channel)]:
                idle.remove(entry)
                entry[1].close()

    def sweep(self) -> None:
        """Close the connections that have been idle for too long. Called periodically."""
        cutoff = monotonic() - IDLE_TIMEOUT_S
        for key, idle in list(self.idle.items()):
            while idle and (idle[0][0] < cutoff or idle[0][1].lost):
                idle.pop(0)[1].close()
            if not idle:
                del self.idle[key]

    # ResponseHandler for idle streams. If one of them ends, pop_idle skips it.

    def response_head(self, server: UpstreamConnection, head: Http1Response) -> bool:
        """Do nothing; see :meth:`response_output`."""
        return True

    def response_output(self, server: UpstreamConnection, pieces: list[bytes]) -> None:
        """Do nothing: an idle stream has no request, and closes itself if it receives data."""

    def response_complete(self, server: UpstreamConnection) -> None:
        """Do nothing; see :meth:`response_output`."""

    def response_switched(self, server: UpstreamConnection, rest: Data) -> None:
        """Do nothing; see :meth:`response_output`."""

    def server_lost(self, server: UpstreamConnection, error: Exception | None) -> None:
        """Do nothing: :meth:`pop_idle` skips the stream."""

    def server_backpressure(self, server: UpstreamConnection, full: bool) -> None:
        """Do nothing: no request is being sent."""


class _StreamEvents:
    """Handles the acceptance or refusal of a mux stream that carries HTTP/1.1 (a ``StreamOwner``)."""

    def __init__(self, pool: Http1Pool, instance: Instance, server: UpstreamConnection) -> None:
        self._pool = pool
        self._instance = instance
        self._server = server

    def time_out(self) -> None:
        """Abort the stream: it was neither accepted nor refused in time."""
        text = "the instance did not accept in time"
        self._pool.cluster.report_unreachable(self._instance, text)
        self._server.abort(StreamClosed(text))

    def stream_accepted(self, stream: MuxStream) -> None:
        self._pool.opening.pop(self, None)
        self._instance.owner.succeeded(self._instance)

    def stream_refused(self, stream: MuxStream, code: int, text: str) -> None:
        self._pool.opening.pop(self, None)
        self._server.abort(StreamRefused(code, f"{self._instance.key.instance}: {text}"))

    def stream_closed(self, stream: MuxStream) -> None:
        self._pool.opening.pop(self, None)  # the stream's peer, the UpstreamConnection, handles the rest
