"""Instances for HTTP/2 requests, with the connections to each: the pool of :mod:`proxy.router.h2`.

All of the app's connections to an upstream share the links to an instance. A link is a stream of the mux session
between two Lictor sidecars, or a TLS connection to another kind of peer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Hashable
from functools import partial

from proxy.clusters.balancer import Instance, Key
from proxy.errors import ConnectFailed, StreamClosed, StreamRefused
from proxy.http.h2.head import RequestHead
from proxy.http.h2.upstream import Http2UpstreamConnection
from proxy.matching.conditions import RequestView
from proxy.mux.core import MuxStream
from proxy.mux.session import MuxSession
from proxy.net.channel import Channel
from proxy.router.decision import InstanceSelector, InstanceUse, is_retiring
from proxy.router.instances2 import Lease, RouteDecision
from proxy.router.service import UpstreamService

IDLE_S = 60.0
"""How long a link is kept without a request."""
STREAMS_OF_LICTOR = 100
"""Streams that an instance's sidecar takes before its SETTINGS are known here."""
ACCEPT_TIMEOUT_S = 10.0
"""How long an instance's sidecar may take to accept a link."""


class Http2Instances(InstanceSelector):
    """The instances of one upstream, with the links to each."""

    def __init__(self, service: UpstreamService) -> None:
        super().__init__(service)
        self._links: dict[Hashable, list[Http2UpstreamConnection]] = {}
        """Links that may take streams, by instance, the newest last."""
        self._opening: dict[Http2UpstreamConnection, float] = {}
        """Deadlines of links that no sidecar has accepted yet, the earliest first."""
        self._connecting: dict[Hashable, asyncio.Task[Exception | None]] = {}
        self._greetings: dict[Http2UpstreamConnection, asyncio.Future[None]] = {}
        """Links whose peer has not told yet how many streams it takes; done when it has, or has gone."""

    def route(self, head: RequestHead, client: Channel) -> RouteDecision | None:
        """Return the plan's settings for a request; None when there is no plan."""
        if self.service.routing is None:
            return None
        return self.decide(RequestView(head.method, head.target, head.all_fields()), client)

    def pick(self, tried: set[Hashable], decision: RouteDecision | None) -> Lease | None:
        """Choose an instance for a request, outside ``tried``."""
        instance = self.choose(tried, decision)
        return None if instance is None else InstanceLease(self, instance)

    # Links

    def take(self, key: Hashable) -> Http2UpstreamConnection | None:
        """Return a link that takes a stream."""
        for link in reversed(self._links.get(key, ())):
            if is_retiring(link.endpoint.channel):
                self._retire(key, link)
                return self.take(key)
            if link.takes_requests:
                return link
        return None

    def ready(self, instance: Instance) -> Http2UpstreamConnection | None:
        """Return a link to an instance that takes a stream now, or None: then :meth:`connect`."""
        link = self.take(instance.key)
        if link is not None or self.takes_no_streams(instance.key):
            return link
        session = self.service.pool.ready(instance.key)
        return None if session is None else self.open(session, instance)

    def takes_no_streams(self, key: Hashable) -> bool:
        """Whether an instance's settings allow no streams at all, which another link would not change."""
        for link in self._links.get(key, ()):  # noqa: SIM110 - a generator would cost more
            if link.takes_none:
                return True
        return False

    def _retire(self, key: Hashable, link: Http2UpstreamConnection) -> None:
        """Open no more streams on a link; it ends with its last one."""
        self._links[key].remove(link)
        link.drain()

    def open(self, session: MuxSession, instance: Instance) -> Http2UpstreamConnection:
        """Open a link as a stream of a session."""
        link = self._new(instance.key, STREAMS_OF_LICTOR)
        events = _StreamEvents(self, instance, link)
        link.endpoint.channel = session.core.open(instance.key.service, link.endpoint, events)
        self._opening[link] = asyncio.get_running_loop().time() + ACCEPT_TIMEOUT_S
        link.endpoint.flush()
        return link

    async def connect(self, instance: Instance) -> Http2UpstreamConnection:
        """Return a link to an instance that takes a stream. Raises :class:`~proxy.errors.ConnectFailed`, OSError."""
        key = instance.key
        while True:
            if (link := self.take(key)) is not None:
                return link
            if self.takes_no_streams(key):
                raise ConnectFailed("refused", "takes no requests for now")
            task = self._connecting.get(key)
            if task is None:
                task = self._connecting[key] = self.service.tasks.spawn(self._dial(instance))
                task.add_done_callback(partial(self._dialed, key))
            await asyncio.wait([task])  # shared with other requests, so not cancelled with this one
            if task.cancelled():
                raise ConnectFailed("closed", "the sidecar is closing")
            if (error := task.result()) is not None:
                try:
                    raise error
                finally:
                    del error, task  # it refers to them, by its traceback

    def _dialed(self, key: Hashable, task: asyncio.Task[Exception | None]) -> None:
        self._connecting.pop(key, None)

    async def _dial(self, instance: Instance) -> Exception | None:
        """Make a link; return the failure, which each waiting request raises."""
        try:
            result = await self.service.connect(instance, http2=True)
            if isinstance(result, MuxSession):
                self.open(result, instance)
                return None
            link = self._new(instance.key)
            link.endpoint.channel = result
            result.attach(link.endpoint)
            link.endpoint.flush()
            await self._greeted(link)
        except (ConnectFailed, OSError) as error:
            return error
        instance.owner.succeeded(instance)
        return None

    async def _greeted(self, link: Http2UpstreamConnection) -> None:
        """Wait until the peer has told how many streams it takes: it may end the connection for one more. Raises
        :class:`~proxy.errors.ConnectFailed`."""
        await self._greetings[link]
        del self._greetings[link]
        if link.closed:
            raise ConnectFailed("lost", "it ended the connection as soon as it was made")

    def _new(self, key: Hashable, streams_before_settings: int = 0) -> Http2UpstreamConnection:
        """Return a new link; without ``streams_before_settings`` it is to be :meth:`_greeted`."""
        greeting = None if streams_before_settings else asyncio.get_running_loop().create_future()
        link = Http2UpstreamConnection(
            linger_s=self.service.http_options.http.linger_s,
            list_bytes_max=self.service.http_options.http.response_head_bytes_max,
            on_end=partial(self._ended, key),
            on_settings=partial(_resolve, greeting) if greeting is not None else None,
            streams_before_settings=streams_before_settings,
        )
        if greeting is not None:
            self._greetings[link] = greeting
        self._links.setdefault(key, []).append(link)
        return link

    def _ended(self, key: Hashable, link: Http2UpstreamConnection, error: Exception | None) -> None:
        """Forget a link. Report an instance that accepted it and never answered on it; refused requests report
        themselves."""
        self._opening.pop(link, None)
        if (greeting := self._greetings.get(link)) is not None:
            _resolve(greeting)
        links = self._links.get(key)
        if links is not None and link in links:
            links.remove(link)
        if link.received_any or isinstance(error, StreamRefused) or not link.exchanges:
            return
        for balancer in self.service.balancers.values():
            instance = balancer.instances.get(key) if isinstance(key, Key) else None
            if instance is not None:
                self.service.report_failure(instance, str(error) if error else "closed the connection")

    def accepted(self, link: Http2UpstreamConnection) -> None:
        """Note that the instance's sidecar accepted a link."""
        self._opening.pop(link, None)

    # Timers

    def tick(self, now: float) -> None:
        """Cut links that were not accepted in time. Called every second."""
        while self._opening:
            link, deadline = next(iter(self._opening.items()))
            if deadline > now:
                break
            self._opening.pop(link)
            link.cut(StreamClosed("the instance did not accept in time"))

    def sweep(self) -> None:
        """Close links that have been idle for too long, or whose session is ending. Called every half minute."""
        stale = asyncio.get_running_loop().time() - IDLE_S
        for key, links in list(self._links.items()):
            for link in list(links):
                idle = not link.exchanges and 0 < link.idle_since < stale
                if is_retiring(link.endpoint.channel) or idle:
                    self._retire(key, link)
            if not links and key not in self._connecting:
                self._links.pop(key, None)

    def retire(self, keys: Collection[Key]) -> None:
        """Open no more streams to instances that no longer exist."""
        for key in keys:
            for link in list(self._links.get(key, ())):
                self._retire(key, link)


def _resolve(greeting: asyncio.Future[None]) -> None:
    if not greeting.done():
        greeting.set_result(None)


class InstanceLease(InstanceUse):
    """The use of an instance for one HTTP/2 request."""

    def __init__(self, instances: Http2Instances, instance: Instance) -> None:
        super().__init__(instances.service, instance)
        self._instances = instances

    def ready_connection(self) -> Http2UpstreamConnection | None:
        """Return a link that takes a stream now, or None: then :meth:`connect`."""
        return self._instances.ready(self.instance)

    async def connect(self) -> Http2UpstreamConnection:
        """Make a link. Raises :class:`~proxy.errors.ConnectFailed` or OSError."""
        return await self._instances.connect(self.instance)

    def done(self) -> None:
        """End the lease. Idempotent."""
        self.end()


class _StreamEvents:
    """StreamOwner of a mux stream that is a link."""

    def __init__(self, instances: Http2Instances, instance: Instance, link: Http2UpstreamConnection) -> None:
        self._instances = instances
        self._instance = instance
        self._link = link

    def stream_accepted(self, stream: MuxStream) -> None:
        self._instances.accepted(self._link)
        self._instance.owner.succeeded(self._instance)

    def stream_refused(self, stream: MuxStream, code: int, text: str) -> None:
        self._link.endpoint.abort(StreamRefused(code, f"{self._instance.key.instance}: {text}"))

    def stream_closed(self, stream: MuxStream) -> None:
        pass  # the stream's peer, the link, handles it
