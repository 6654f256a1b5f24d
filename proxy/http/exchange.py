# mypy: disable-error-code="explicit-override"
"""An exchange: one request and its response, for every HTTP version."""

import asyncio

from proxy.authz.request import Request
from proxy.http.body import BodyTransform
from proxy.http.client import Client
from proxy.http.route import RouteSettings
from proxy.http.timeouts import Timeouts
from proxy.message.head import NO_REQUEST, RequestHead, RequestView
from proxy.message.headers import NO_HEADERS, Headers, headers_of
from proxy.message.local_reply import APP, LocalReply
from proxy.telemetry.tracing import RequestTrace
from raftstate.model.proxy.sidecar import Key
from raftstate.model.values.clusters import qualified_name


class BodyCopy:
    """A copy of a request's body, up to a limit."""

    def __init__(self, bytes_max: int) -> None:
        self.pieces: list[bytes] | None = []
        """None once the body has exceeded the limit."""
        self._remaining = bytes_max

    def add(self, data: bytes) -> None:
        """Append the next piece."""
        self._remaining -= len(data)
        if self._remaining < 0:
            self.pieces = None
        elif self.pieces is not None:
            self.pieces.append(data)


class Exchange(RequestView):
    """The state of a request that filters, router and codecs share.

    :attr:`target` and :attr:`headers` start as received. Each filter sees the edits of the filters before it, and the
    result is what gets forwarded.
    """

    def __init__(self, client: Client, version: str, started: float) -> None:
        super().__init__(b"", b"", NO_HEADERS)
        self.client = client
        self.version = version
        """``http/1.1`` or ``h2``."""
        self.started = started
        """When the head arrived, in monotonic seconds."""
        self.received: RequestHead = NO_REQUEST
        """The head before any edit."""
        self.scheme = b"http"
        self.upgrade = b""
        """The protocols requested in the ``Upgrade`` header."""
        self.client_address = ""
        """The address of the originating ingress client; empty if there is none."""
        self.keep_trailers = True
        """False if the request was authorized by its headers. Trailers arrive too late for that, and are dropped."""
        self.request_complete = False
        self.body_copy: BodyCopy | None = None
        """Set by a filter that needs the request's body."""
        self.request_transform: BodyTransform | None = None
        """Set in ``on_request``, before any filter has paused the request."""
        self.response_transform: BodyTransform | None = None
        """Set in ``on_response``, for a response from the server that may have a body."""
        self.trailers_in_body = False
        """Whether the client gets the response's trailers in its body, and so can call gRPC over HTTP/1.1."""
        self.route: RouteSettings | None = None
        self.hash: int | None = None
        """The key by which a hashing load balancer picks the instance."""
        self.timeouts: Timeouts | None = None
        """None if no time limit applies."""
        self.trace: RequestTrace | None = None
        self.instance = ""
        """The instance of the last attempt."""
        self.instance_name = ""
        """The same with its node, for messages."""
        self._port_name: object = ""
        self._called = ""
        self.is_abandoned = False
        """Whether the client has given up, although the exchange continues in case it has only half-closed."""
        self.undelivered = False
        """Whether the request was lost on the way to an unresponsive instance, and is counted as rejected."""
        self.verified_request: Request | None = None
        """The request as checked by intentions or a route's JWT requirement, including its token and claims."""
        self.cluster = ""
        """The linked cluster that ``instance`` is in; empty for a local one."""
        self.authorized_target = b""
        """The request target that intentions allowed."""
        self.counted_client: str | None = None
        """The client against whose concurrency limit the request counts."""
        self.pause_future: asyncio.Future[LocalReply | None] | None = None
        """The result that a paused filter is waiting for."""
        self.status = 0
        """The response's status; 0 until it has started, and if it was aborted before that or by a failure."""
        self.grpc_status = b""
        self.origin = APP
        """Where the response came from: ``app``, or the category of a local reply or abort. It is a metric label."""
        self.local_reply: LocalReply | None = None
        """The local reply, if there was one, with its full message."""
        self.response_bytes = 0
        self.seconds = 0.0
        """How long the exchange took, once it has ended."""
        self._filter_state: dict[object, object] | None = None

    def receive(self, head: RequestHead) -> None:
        """Initialize the exchange from the request's head."""
        self.received = head
        self.method = head.method
        self.target = head.target
        self.headers = head.headers
        self.scheme = head.scheme
        self.upgrade = head.upgrade

    def forwarded_headers(self) -> Headers:
        """Return the headers with those of an upgrade, which the codec keeps apart and forwards too."""
        if len(self.upgrade) == 0:
            return self.headers
        return self.headers.plus(headers_of([(b"connection", b"upgrade"), (b"upgrade", self.upgrade)]))

    def request(self) -> Request:
        """Return the request for policy checks: :attr:`verified` if set, otherwise the request as edited so far."""
        return self.verified_request or Request(
            self.method_name, self.target.decode("latin-1"), self.forwarded_headers()
        )

    def service_name(self, default: str) -> str:
        """Return the service that the request is routed to, for messages; ``default`` if it has no route."""
        return (self.route.service if self.route is not None else "") or default

    def destination(self) -> str:
        """Return the name of the route's service in reports; empty if the request has no route."""
        service = self.service_name("")
        return qualified_name(service, self.cluster) if service else ""

    def called_service(self) -> str:
        """Return the service of the last attempt, or else `destination`. They differ after a failover."""
        if not self._called:
            return self.destination()
        return qualified_name(self._called, self.cluster) if self.cluster else self._called

    def port(self) -> str:
        """Return the named port of the last attempt; empty for the default port."""
        name = self._port_name
        return name if isinstance(name, str) else ""

    def record_attempt(self, key: Key, name: str) -> None:
        """Record that the request is sent to this instance."""
        self.instance = key.instance
        self.instance_name = name
        self._called = key.service
        self.cluster = key.cluster
        self._port_name = key.port_name
        if self.trace is not None:
            self.trace.sent_to(key)

    def set_filter_state(self, owner: object, state: object) -> None:
        """Store a filter's per-request state for a later hook."""
        if self._filter_state is None:
            self._filter_state = {}
        self._filter_state[owner] = state

    def filter_state(self, owner: object) -> object:
        """Return what ``owner`` stored with :meth:`set_filter_state`, or None."""
        return self._filter_state.get(owner) if self._filter_state is not None else None
