"""Instance selection for HTTP requests: routing by the upstream's plan, the choice, and reports on the outcome."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, cast

from proxy.clusters.balancer import Instance, Key
from proxy.errors import StreamRefused
from proxy.http.h1.head import RequestHead, ResponseHead
from proxy.matching.conditions import Asked, Field
from proxy.mux import frames
from proxy.mux.core import MuxStream
from proxy.mux.peername import source_address
from proxy.net.channel import Channel
from proxy.net.mypyc_hints import mypyc_attr
from proxy.router.request_hash import hash_request
from proxy.router.routes import InstancePicker, Way, change_lines
from proxy.router.service import UpstreamService
from raftstate.model.plan import HeaderChange

INSTANCE_FAULTS: Final = frozenset({frames.APP_DOWN, frames.TIMED_OUT})
"""Refusals that count against an instance."""
_RETRIABLE: Final = frozenset({frames.DRAINING, frames.NOT_READY, frames.TOO_MANY})
"""Refusals that say nothing of the other instances."""
PUBLIC_SILENCE_S: Final = 300.0
"""How long neither side of a request from outside may say anything, unless its route says otherwise."""


class RouteDecision:
    """The plan's settings for one request, and the hash by which its instance is chosen."""

    def __init__(self, service: UpstreamService, route: Way, request: Asked, client: Channel) -> None:
        self._route = route
        self.request_timeout_s = route.request_timeout_s
        self.idle_timeout_s = route.idle_timeout_s or (PUBLIC_SILENCE_S if service.public else 0.0)
        self.attempts_max = route.attempts_max
        self.redirect = route.redirect
        self.retry_statuses = route.retry_statuses
        self.retry_grpc = route.retry_grpc
        self.retry_resets = route.retry_resets
        self.hashed: int | None = None
        self.picker: InstancePicker = route.destination
        self._request_changes = route.request_changes
        self._response_changes = route.response_changes
        if policies := route.destination.hash_policies:
            self.hashed, cookies = hash_request(
                policies, request, source_of(request, client, service), service.random
            )
            for cookie in cookies:
                self._response_changes = (*self._response_changes, HeaderChange(add={"Set-Cookie": cookie}))
        self.edits = bool(self._response_changes)

    # HTTP/1.1

    def prepare(self, head: RequestHead) -> bytes:
        """Apply the plan's changes to the request's fields; return the target to send."""
        if self._request_changes:
            head.fields, head.lines = change_lines(head.fields, head.lines, self._request_changes)
        return self._route.target(head.target)

    def edit(self, head: ResponseHead) -> None:
        """Apply the plan's changes to the response's fields."""
        head.fields, head.lines = change_lines(head.fields, head.lines, self._response_changes)

    # HTTP/2

    def target(self, target: bytes) -> bytes:
        """Return the target to send."""
        return self._route.target(target)

    def request_fields(self, fields: list[Field]) -> list[Field]:
        """Return the request's fields with the plan's changes."""
        return change_lines(fields, [], self._request_changes)[0] if self._request_changes else fields

    def response_fields(self, fields: list[Field]) -> list[Field]:
        """Return the response's fields with the plan's changes."""
        return change_lines(fields, [], self._response_changes)[0] if self._response_changes else fields


def source_of(request: Asked, client: Channel, service: UpstreamService) -> str:
    """Return the address of him whose request it is: at a gateway its own word, which may be a load balancer's."""
    if service.public:
        for name, value in request.fields:
            if name == b"x-forwarded-for":
                return value.decode("latin-1")
    return source_address(client)


def is_retiring(channel: Channel) -> bool:
    """Whether a channel's session takes no more streams, so that the channel is not worth keeping for later."""
    return isinstance(channel, MuxStream) and channel.retiring


@mypyc_attr(allow_interpreted_subclasses=True)
class InstanceSelector:
    """Selection among the instances of one upstream, for each request anew."""

    def __init__(self, service: UpstreamService) -> None:
        self.service = service

    def unavailable(self) -> str:
        """Return why no request can be sent now; empty when one can."""
        return self.service.unavailable()

    def refused(self, reason: str) -> None:
        """Report a request that was sent to no instance."""
        self.service.refused(reason)

    def may_retry(self) -> bool:
        """Take one retry from the budget."""
        return self.service.take_retry()

    def retried(self) -> None:
        """Count a request that is sent again."""
        self.service.count("lictor_retries_total")

    def decide(self, request: Asked, client: Channel) -> RouteDecision | None:
        """Return the plan's settings for a request; None when there is no plan."""
        service = self.service
        routing = service.routing
        return None if routing is None else RouteDecision(service, routing.request(request), request, client)

    def choose(self, tried: set[Hashable], decision: object) -> Instance | None:
        """Choose an instance for a request, outside ``tried``."""
        service = self.service
        now = service.pool.poller.now()
        exclude = cast("set[Key]", tried)
        if isinstance(decision, RouteDecision):
            instance = decision.picker.pick(now, exclude, decision.hashed)
        else:
            instance = service.balancer.pick(now, exclude)
        if not tried:
            service.retries.connection()
        return instance

    def find(self, key: Hashable, decision: object) -> Instance | None:
        """Return the instance with this key; None if a request with this decision may not go there."""
        self.service.retries.connection()
        return self._picker(decision).find(cast("Key", key))

    def why_none(self, decision: object) -> str:
        """Return why no instance is chosen for a request with this decision, where none was tried."""
        return self._picker(decision).why_none()

    def _picker(self, decision: object) -> InstancePicker:
        return decision.picker if isinstance(decision, RouteDecision) else self.service.balancer


@mypyc_attr(allow_interpreted_subclasses=True)
class InstanceUse:
    """The use of an instance for one request: counted as active until it ends, with reports on the outcome."""

    def __init__(self, service: UpstreamService, instance: Instance) -> None:
        self.service = service
        self.instance = instance
        self.key: Hashable = instance.key
        self.ended = False
        instance.active += 1

    def failed(self, reason: str) -> None:
        """Report that the instance could not be reached."""
        self.service.report_failure(self.instance, reason)

    def silent(self, reason: str) -> None:
        """Report that the instance took the request and did not answer it."""
        instance = self.instance
        if instance.owner.silent(instance, self.service.pool.poller.now()):
            self.service.report_ejection(instance, reason)

    def answered(self, status: int) -> None:
        """Report a response with this status, or a gRPC status that corresponds to it."""
        instance = self.instance
        judges = instance.owner.options.judges_answers
        if status < 500 and not (judges or instance.silences or instance.server_errors):
            return
        if instance.owner.answered(instance, status, self.service.pool.poller.now()):
            self.service.report_ejection(instance, f"answered {status} too often in a row")

    def refusal(self, refused: StreamRefused) -> tuple[int, str] | None:
        """Report that the instance's sidecar refused the stream. Return the reply if every other one would refuse it
        too, else None."""
        instance = self.instance
        cause = frames.CODE_NAMES.get(refused.code, "other")
        self.service.count("lictor_refusals_received_total", reason=cause)
        if refused.code in INSTANCE_FAULTS:
            self.failed(str(refused))
        elif refused.code == frames.DENIED:
            return 403, f"destination {instance.key.service!r} denies calls of this service"
        elif refused.code not in _RETRIABLE:
            return 502, f"{instance.key.instance} refused the call: {cause}"
        return None

    def end(self) -> bool:
        """End the use; return False if it has ended already."""
        if self.ended:
            return False
        self.ended = True
        self.instance.active -= 1
        return True
