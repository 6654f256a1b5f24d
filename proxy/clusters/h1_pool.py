"""Instances for HTTP/1.1 requests, with the idle streams to each: for :mod:`proxy.router.h1`."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable

from proxy.clusters.balancer import Instance
from proxy.errors import StreamClosed, StreamRefused
from proxy.http.h1.upstream import ResponseHandler, UpstreamConnection
from proxy.mux.core import MuxStream
from proxy.mux.session import MuxSession
from proxy.net.channel import Data
from proxy.router.decision import InstanceSelector, InstanceUse, RouteDecision, is_retiring
from proxy.router.service import UpstreamService

IDLE_MAX = 32
"""Idle streams to one instance."""
IDLE_S = 60.0
"""How long a stream is kept without a request."""
ACCEPT_TIMEOUT_S = 10.0
"""How long an instance's sidecar may take to accept a stream."""


class Http1Instances(InstanceSelector):
    """The instances of one upstream, with the idle streams to each."""

    def __init__(self, service: UpstreamService) -> None:
        super().__init__(service)
        self.idle: dict[Hashable, deque[tuple[float, UpstreamConnection]]] = {}
        """By instance: since when each stream is idle, the longest first."""
        self.accept_timeout_s = ACCEPT_TIMEOUT_S
        self.opening: dict[_StreamEvents, float] = {}
        """Deadlines of streams that no sidecar has accepted yet, the earliest first."""

    def pick(self, tried: set[Hashable], decision: RouteDecision | None) -> InstanceLease | None:
        """Choose an instance for a request, outside ``tried``."""
        instance = self.choose(tried, decision)
        return None if instance is None else InstanceLease(self, instance)

    def pick_again(self, key: Hashable, decision: RouteDecision | None) -> InstanceLease | None:
        """Return the instance with this key; None if the request may not go there."""
        instance = self.find(key, decision)
        return None if instance is None else InstanceLease(self, instance)

    def take_idle(self, key: Hashable) -> UpstreamConnection | None:
        """Return the idle stream that was used last."""
        idle = self.idle.get(key)
        while idle:
            _, server = idle.pop()
            if is_retiring(server.channel):
                server.close()
            elif not server.lost:
                return server
        return None

    def keep(self, instance: Instance, server: UpstreamConnection) -> None:
        """Keep a connection for a later request, or close it; close those that have been idle for too long."""
        if is_retiring(server.channel) or instance.key not in self.service.keys:
            server.close()
            return
        now = self.service.pool.poller.now()
        idle = self.idle.setdefault(instance.key, deque())
        idle.append((now, server))
        server.attach(self)
        while len(idle) > IDLE_MAX or (idle and idle[0][0] < now - IDLE_S):
            idle.popleft()[1].close()

    def open(self, instance: Instance, handler: ResponseHandler) -> UpstreamConnection | None:
        """Return a connection to an instance that is ready, or None: then :meth:`connect`."""
        server = self.take_idle(instance.key)
        if server is not None:
            server.attach(handler)
            return server
        session = self.service.pool.ready(instance.key)
        return None if session is None else self._open_stream(session, instance, handler)

    async def connect(self, instance: Instance, handler: ResponseHandler) -> UpstreamConnection:
        """Make a connection to an instance. Raises :class:`~proxy.errors.ConnectFailed`."""
        result = await self.service.connect(instance)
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
        server.channel = session.core.open(instance.key.service, server, events)
        self.opening[events] = self.service.pool.poller.now() + self.accept_timeout_s
        return server

    def _new(self, handler: ResponseHandler) -> UpstreamConnection:
        return UpstreamConnection(handler, self.service.http_options.http, self.service.pool.memory)

    def tick(self, now: float) -> None:
        """Abort streams that were not accepted in time, and close idle ones whose sidecar is ending. Called every
        second."""
        while self.opening:
            events, deadline = next(iter(self.opening.items()))
            if deadline > now:
                break
            del self.opening[events]
            events.time_out()
        for idle in self.idle.values():
            for entry in [each for each in idle if is_retiring(each[1].channel)]:
                idle.remove(entry)
                entry[1].close()

    def sweep(self) -> None:
        """Close what has been idle for too long. Called every half minute."""
        stale = self.service.pool.poller.now() - IDLE_S
        for key, idle in list(self.idle.items()):
            while idle and (idle[0][0] < stale or idle[0][1].lost):
                idle.popleft()[1].close()
            if not idle:
                del self.idle[key]

    # ResponseHandler of the idle streams: one that ends is skipped by take_idle

    def response_output(self, server: UpstreamConnection, pieces: list[bytes]) -> None:
        """Do nothing: an idle stream has no request, and ends itself when bytes come."""

    def response_complete(self, server: UpstreamConnection) -> None:
        """Do nothing, as :meth:`response_output`."""

    def response_switched(self, server: UpstreamConnection, rest: Data) -> None:
        """Do nothing, as :meth:`response_output`."""

    def server_lost(self, server: UpstreamConnection, error: Exception | None) -> None:
        """Do nothing: :meth:`take_idle` skips the stream."""

    def server_full(self, server: UpstreamConnection, full: bool) -> None:
        """Do nothing: no request is being sent."""


class InstanceLease(InstanceUse):
    """The use of an instance for one HTTP/1.1 request."""

    def __init__(self, instances: Http1Instances, instance: Instance) -> None:
        super().__init__(instances.service, instance)
        self._instances = instances

    def open(self, handler: ResponseHandler) -> UpstreamConnection | None:
        """Return a connection that is ready, or None: then :meth:`connect`."""
        return self._instances.open(self.instance, handler)

    async def connect(self, handler: ResponseHandler) -> UpstreamConnection:
        """Make a connection. Raises :class:`~proxy.errors.ConnectFailed`."""
        return await self._instances.connect(self.instance, handler)

    def done(self, server: UpstreamConnection | None) -> None:
        """End the lease; ``server`` is the connection if it can take another request. Idempotent."""
        if self.end() and server is not None:
            self._instances.keep(self.instance, server)


class _StreamEvents:
    """StreamOwner of a mux stream that carries HTTP/1.1."""

    def __init__(self, instances: Http1Instances, instance: Instance, server: UpstreamConnection) -> None:
        self._instances = instances
        self._instance = instance
        self._server = server

    def time_out(self) -> None:
        """Abort the stream: it was neither accepted nor refused in time."""
        text = "the instance did not accept in time"
        self._instances.service.report_failure(self._instance, text)
        self._server.abort(StreamClosed(text))

    def stream_accepted(self, stream: MuxStream) -> None:
        self._instances.opening.pop(self, None)
        self._instance.owner.succeeded(self._instance)

    def stream_refused(self, stream: MuxStream, code: int, text: str) -> None:
        self._instances.opening.pop(self, None)
        self._server.abort(StreamRefused(code, f"{self._instance.key.instance}: {text}"))

    def stream_closed(self, stream: MuxStream) -> None:
        self._instances.opening.pop(self, None)  # the stream's peer, the UpstreamConnection, handles the rest
