# mypy: disable-error-code="explicit-override"
"""Enforces intentions on each request from the mesh, including the JWTs that they require.

If an intention has L7 permissions, request trailers are dropped, because they arrive after the decision.
If the permissions match on paths, and do not allow every interpretation of one, the normalized path is forwarded.
"""

from functools import partial

from proxy.authz import Decision, Request
from proxy.filters.client_cert import headers_for, own_uri_of
from proxy.filters.context import FilterContext, RequestAuthorizer
from proxy.filters.key_wait import pause_for_keys
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter, Pause
from proxy.matching.method_override import OVERRIDE_NAMES
from proxy.message.local_reply import BAD_REQUEST, INTENTION_DENIED, LocalReply
from raftstate.model.proxy.normalization import RequestNormalization
from raftstate.model.proxy.traffic import RefusalKind


class IntentionsFilter(Filter):
    """Authorizes a request before any byte of it is forwarded, and again when the intentions change."""

    def __init__(
        self, service: str, authorizer: RequestAuthorizer, normalization: RequestNormalization | None, own_uri: str
    ) -> None:
        self._own_uri = own_uri
        self._normalization = normalization
        self._service = service
        self._authorizer = authorizer

    def on_request(self, exchange: Exchange) -> LocalReply | Pause | None:
        request = exchange.request()
        request.normalization = self._normalization
        request.client_cert = headers_for(exchange.client, self._own_uri)
        decision = self._authorizer.authorize_request(exchange.client.identity, request)
        if not decision.allowed:
            if decision.key_wait is not None:
                return pause_for_keys(decision.key_wait, partial(self.on_request, exchange))
            if decision.jwt_reply is not None:
                return decision.jwt_reply.marked_as_denial(self._service)
            if decision.ambiguous:
                return LocalReply(400, BAD_REQUEST, request.rejection).of_kind(RefusalKind.AMBIGUOUS_PATH.value)
            return self._denial(exchange)
        if decision.permissions:
            exchange.keep_trailers = False
        if decision.edit is not None:
            exchange.headers = decision.edit.headers(exchange.headers)
        exchange.target = exchange.authorized_target = _forwarded_target(exchange.target, request, decision)
        exchange.verified_request = request
        return None

    def allows_trailer(self, exchange: Exchange, name: bytes) -> bool:
        return not OVERRIDE_NAMES.includes(name)

    def on_policy_change(self, exchange: Exchange) -> LocalReply | None:
        """Authorize again. If permissions now need the normalized target, the app must have received that."""
        request, sent_target = exchange.verified_request, exchange.authorized_target
        if request is None:
            return None
        request.in_flight = True
        decision = self._authorizer.authorize_request(exchange.client.identity, request)
        if not decision.allowed or (
            decision.by_path and _forwarded_target(sent_target, request, decision) != sent_target
        ):
            return self._denial(exchange)
        exchange.keep_trailers = False
        return None

    def _denial(self, exchange: Exchange) -> LocalReply:
        """Return the denial, which names both services but does not reveal the rule."""
        source = exchange.client.identity.name
        message = f"destination {self._service!r} denies this request from source {source!r}"
        return LocalReply(403, INTENTION_DENIED, message).marked_as_denial(self._service)


def _forwarded_target(target: bytes, request: Request, decision: Decision) -> bytes:
    if decision.by_path:
        target = request.forward_target.encode("latin-1")
    return target if decision.edit is None else decision.edit.target(target)


def build(context: FilterContext) -> Filter | None:
    """Return the filter wherever requests arrive from the mesh."""
    if context.authorizer is None:
        return None
    return IntentionsFilter(context.service, context.authorizer, context.normalization, own_uri_of(context.me))
