"""HTTP/2 of clients outside of the mesh, behind a gateway's listener."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

from proxy.authz.jwt_locations import HeadEdit
from proxy.clusters.h1_pool import Http1Instances
from proxy.clusters.h2_pool import Http2Instances
from proxy.clusters.h2_to_h1 import TranslatedLease
from proxy.filters.forwarded import TOO_MANY, Outsider, public_target, told_outside
from proxy.http.errors import BadRequest
from proxy.http.h2.head import RequestHead, edited
from proxy.http.h2.upstream import Exchange
from proxy.http.local_reply import OwnReply
from proxy.http.manager import NEVER, OutboundManager
from proxy.http.options import LIMITED
from proxy.http.replies import FOR_OUTSIDERS
from proxy.net.channel import Channel
from proxy.router.h2 import OutboundExchange, OutboundHttp2Connection
from proxy.router.instances2 import InstancePool, Lease, RouteDecision
from proxy.router.public_http1 import destination_of, leads_nowhere, redirected, speaks_http2
from proxy.router.service import UpstreamService

STREAMS_MAX: Final = 100
"""Requests under way on one connection."""


class PublicHttp2Instances(Http2Instances):
    """The instances behind a gateway's listener, for HTTP/2. Those of services that speak HTTP/1.1 get their requests
    translated."""

    def __init__(self, service: UpstreamService, http1: Http1Instances) -> None:
        super().__init__(service)
        self._http1 = http1

    def pick(self, tried: set[Hashable], decision: RouteDecision | None) -> Lease | None:
        """Choose an instance for a request, outside ``tried``."""
        if speaks_http2(decision):
            return super().pick(tried, decision)
        instance = self.choose(tried, decision)
        return None if instance is None else TranslatedLease(self._http1, instance)


class PublicExchange(OutboundExchange):
    """An exchange of a client outside."""

    client = ""
    """Whose it is, while it is counted as that client's."""
    told = ""
    """Why it is answered here."""
    address = ""
    """The client's address."""


class PublicHttp2Connection(OutboundHttp2Connection):
    """A connection of a client outside."""

    resets_max = 200
    idle_frames_max = 1000

    def __init__(self, manager: OutboundManager[InstancePool], channel: Channel) -> None:
        pool = manager.instances
        assert isinstance(pool, PublicHttp2Instances)
        self._service = pool.service
        self._outsider = Outsider(channel, self._service.trusted)
        self._requests = self._service.client_requests
        self._known: RequestHead | None = None
        """The newest head that was received and is in order."""
        self._made = RequestHead()
        """That head as it is sent on."""
        self._edit: HeadEdit | None = None
        """What was changed last because of a token; equal requests share that too."""
        self._unedited = self._edited = self._made
        """A head before and after that."""
        super().__init__(manager, channel, None, streams_max=STREAMS_MAX)

    def _client_name(self) -> str:
        return f"the client {self._outsider.address}"

    def _new_exchange(self, stream_id: int) -> Exchange:
        return PublicExchange(self, stream_id, self.now)

    def _exchange_ended(self, exchange: Exchange) -> None:
        super()._exchange_ended(exchange)
        if isinstance(exchange, PublicExchange) and exchange.client:
            self._requests.give_back(exchange.client)
            exchange.client = ""

    def waits_since(self, then: float) -> bool:
        """Whether a request that began before ``then`` waits for its client: for more of a body whose length is
        known, or for room for the answer. Calls of gRPC may take their time."""
        for exchange in self._exchanges.values():
            if exchange.started > then or exchange.head.grpc:
                continue
            if exchange.to_client or self._client.full:
                return True
            if exchange.complete_at == NEVER and not exchange.to_server:
                for field in exchange.head.fields:
                    if field[0] == b"content-length":
                        return True
        return False

    def moved(self) -> int:
        """Return how many bytes of data the client has sent and taken."""
        return self._client.core.carried_bytes

    def _route(self, exchange: Exchange) -> None:
        assert isinstance(exchange, PublicExchange)
        head, outsider = exchange.head, self._outsider
        if head is not self._known:  # equal requests share one
            self._known = None
            outsider.ask(head.fields)
            exchange.address = outsider.address
            try:
                outsider.check_host(head.authority)
                target = public_target(head.target)
            except BadRequest as error:
                super()._reply(exchange, error.status, str(error), "malformed")
                return
            made = self._made = RequestHead()
            made.method, made.target, made.authority = head.method, target, head.authority
            made.scheme, made.grpc, made.is_shared = outsider.scheme, head.grpc, head.is_shared
            made.fields = outsider.fields(head.fields, head.authority)
            self._known = head
        exchange.address = outsider.address
        if not self._requests.take(outsider.client):
            super()._reply(exchange, 429, TOO_MANY, LIMITED)
            return
        exchange.client = outsider.client
        exchange.head = self._made
        if self._service.judges_requests:
            judged = self._service.judge(self._made.request(), self.now, outsider.client)
            if isinstance(judged, OwnReply):
                exchange.decision = self._upstream.instances.route(self._made, self._channel)
                self._service.note_refused(self._remote_party(exchange)[0], judged)
                self._retry_after_s = judged.wait_s
                exchange.told = judged.text
                text = judged.text if judged.for_outsiders else FOR_OUTSIDERS[judged.status]
                super()._reply(exchange, judged.status, text, judged.origin)
                return
            if judged is not None:
                exchange.head = self._without_token(judged)
        super()._route(exchange)

    def _without_token(self, edit: HeadEdit) -> RequestHead:
        """Return the newest head as the app is to see it."""
        head = self._made
        if edit is not self._edit or head is not self._unedited:
            self._edit, self._unedited = edit, head
            self._edited = edited(head, edit.target(head.target), edit.fields(head.fields))
        return self._edited

    def _fail(self, exchange: OutboundExchange, reason: str) -> None:
        head = exchange.head
        if url := redirected(exchange.decision, head.scheme, head.fields, head.target):
            self._reply(exchange, *url, "redirect")
        elif leads_nowhere(exchange.decision):
            self._reply(exchange, 404, reason, "no-route")
        else:
            super()._fail(exchange, reason)

    def _reply(self, exchange: Exchange, status: int, error: str, origin: str) -> None:
        if isinstance(exchange, PublicExchange):
            exchange.told = error
        super()._reply(exchange, status, told_outside(status, error, origin, self._manager.burst_log), origin)

    def _end_grpc(self, exchange: Exchange, status: int, text: str) -> None:
        super()._end_grpc(exchange, status, FOR_OUTSIDERS.get(status, text))

    def _count(self, exchange: Exchange, status: int, origin: str) -> None:
        if self._manager.on_request_ended is not None and isinstance(exchange, PublicExchange):
            address = exchange.address or self._outsider.address
            self._service.note_outside(address, exchange.head.authority, exchange.told)
        super()._count(exchange, status, origin)

    def _remote_party(self, exchange: Exchange) -> tuple[str, str]:
        destination = destination_of(exchange.decision) if isinstance(exchange, OutboundExchange) else None
        return destination.service if destination is not None else "", super()._remote_party(exchange)[1]
