"""HTTP/1.1 of clients outside of the mesh, behind a gateway's listener."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Final

from proxy.clusters.h1_pool import Http1Instances, InstanceLease
from proxy.clusters.h1_to_h2 import StreamedLease
from proxy.clusters.h2_pool import Http2Instances
from proxy.filters.forwarded import TOO_MANY, Outsider, public_target, told_outside
from proxy.filters.redirect import location
from proxy.http.errors import BadRequest
from proxy.http.h1.head import Field, protocols
from proxy.http.h1.parser import Message
from proxy.http.local_reply import OwnReply
from proxy.http.manager import OutboundManager
from proxy.http.options import LIMITED
from proxy.http.replies import FOR_OUTSIDERS
from proxy.net.channel import Channel
from proxy.net.socket_channel import SocketChannel
from proxy.router.decision import RouteDecision
from proxy.router.h1 import OutboundConnection
from proxy.router.routes import Destination
from proxy.router.service import UpstreamService

HTTP2: Final = frozenset(("http2", "grpc"))


def destination_of(decision: object) -> Destination | None:
    """Return where a decision leads."""
    picker = decision.picker if isinstance(decision, RouteDecision) else None
    return picker if isinstance(picker, Destination) else None


def speaks_http2(decision: object) -> bool:
    """Whether the service that a decision leads to speaks HTTP/2 alone."""
    destination = destination_of(decision)
    return destination is not None and destination.protocol in HTTP2


def leads_nowhere(decision: object) -> bool:
    """Whether no route took the request: then it leads to the listener's own, made-up service."""
    destination = destination_of(decision)
    return destination is not None and destination.service.startswith("/")


def redirected(decision: object, scheme: bytes, fields: Sequence[Field], target: bytes) -> tuple[int, str] | None:
    """Return the status and the URL by which a decision sends a client elsewhere; None if it does not."""
    if not isinstance(decision, RouteDecision) or (to := decision.redirect) is None:
        return None
    host = next((value for name, value in fields if name == b"x-forwarded-host"), b"")
    url = location(to, scheme, host, decision.target(target))
    return (to.status_code or 308, url) if url else None


def is_grpc(decision: object) -> bool:
    """Whether a decision leads to a service of gRPC."""
    destination = destination_of(decision)
    return destination is not None and destination.protocol == "grpc"


class PublicHttp1Instances(Http1Instances):
    """The instances behind a gateway's listener, for HTTP/1.1. Requests for services that speak HTTP/2 are
    translated."""

    def __init__(self, service: UpstreamService) -> None:
        super().__init__(service)
        self.http2: Http2Instances | None = None
        """The same instances, for HTTP/2."""

    def pick(self, tried: set[Hashable], decision: RouteDecision | None) -> InstanceLease | None:
        """Choose an instance for a request, outside ``tried``."""
        if not speaks_http2(decision):
            return super().pick(tried, decision)
        if is_grpc(decision) or self.http2 is None:
            return None
        instance = self.choose(tried, decision)
        return None if instance is None else StreamedLease(self, self.http2, instance)


class PublicHttp1Connection(OutboundConnection):
    """A connection of a client outside."""

    def __init__(self, manager: OutboundManager[Http1Instances], channel: Channel) -> None:
        pool = manager.instances
        assert isinstance(pool, PublicHttp1Instances)
        self._service = pool.service
        self._outsider = Outsider(channel, self._service.trusted)
        self._requests = self._service.client_requests
        self._client = ""
        """Whose the active request is, where it is counted."""
        self._counted = False
        self._told = ""
        """Why the active request is answered here."""
        super().__init__(manager, channel)

    def _route(self, message: Message) -> None:
        head = message.head
        assert head is not None
        self._decision = None
        outsider = self._outsider
        try:
            outsider.take(head.fields, head.lines)
            if head.method == b"CONNECT":
                raise BadRequest(405, "CONNECT is not served here")
            head.target = public_target(head.target)
        except BadRequest as error:
            super()._reply(error.status, str(error), "malformed")
            return
        challenges = self._service.challenges
        if challenges and (answer := challenges.get(head.target)) is not None:
            super()._reply(200, answer, "acme")  # before any route, which may lead elsewhere
            return
        if head.upgrade and protocols(head.upgrade) != [b"websocket"]:
            head.upgrade = b""
        self._client = outsider.client
        if not self._requests.take(self._client):
            super()._reply(429, TOO_MANY, LIMITED)
            return
        self._counted = True
        head.fields, head.lines = outsider.made_fields, outsider.made_lines
        if self._service.judges_requests:
            judged = self._service.judge(head.request(), self._started, self._client)
            if isinstance(judged, OwnReply):
                self._decision = self._upstream.instances.decide(head, self._channel)
                self._service.note_refused(self._remote_party()[0], judged)
                self._retry_after_s = judged.wait_s
                self._told = judged.text
                text = judged.text if judged.for_outsiders else FOR_OUTSIDERS[judged.status]
                super()._reply(judged.status, text, judged.origin)
                return
            if judged is not None:  # the app is not to see the token
                head.lines = judged.lines(head.fields)
                head.target, head.fields = judged.target(head.target), judged.fields(head.fields)
        super()._route(message)

    def waits_since(self, then: float) -> bool:
        """Whether a request that began before ``then`` waits for its client: for more of a body whose length is
        known, or for room for the answer."""
        message = self._active
        if self._tunnelled or self._started > then:
            return False
        if self._full:
            return True
        head = message.head if message is not None else None
        return message is not None and head is not None and bool(head.length) and not message.complete

    def moved(self) -> int:
        """Return how many bytes the client has sent and taken."""
        channel = self._channel
        if not isinstance(channel, SocketChannel):
            return 0
        return channel.received + channel.sent - channel.transport.get_write_buffer_size()

    def _fail(self, reason: str) -> None:
        head = self._active.head if self._active is not None else None
        if head is not None and (url := redirected(self._decision, self._outsider.scheme, head.fields, head.target)):
            self._reply(*url, "redirect")
        elif leads_nowhere(self._decision):
            self._reply(404, reason, "no-route")
        elif is_grpc(self._decision):
            super()._reply(505, "this is a service of gRPC, which is called by HTTP/2", "malformed")
        else:
            super()._fail(reason)

    def _reply(self, status: int, error: str, origin: str, *, close: bool = False) -> None:
        self._told = error
        super()._reply(status, told_outside(status, error, origin, self._manager.burst_log), origin, close=close)

    def _count(self, status: int, origin: str, now: float | None = None) -> None:
        if self._manager.on_request_ended is not None:
            read = self._active is not None and self._active.head is not None
            self._service.note_outside(self._outsider.address, self._outsider.host if read else b"", self._told)
        self._told = ""
        super()._count(status, origin, now)

    def _release_limits(self) -> None:
        super()._release_limits()
        if self._counted:
            self._counted = False
            self._requests.give_back(self._client)

    def _remote_party(self) -> tuple[str, str]:
        destination = destination_of(self._decision)
        return destination.service if destination is not None else "", super()._remote_party()[1]
