# mypy: disable-error-code="explicit-override"
"""Verifies the JWT that a gateway's route requires, and passes its claims to the app.

JWTs that intentions require are verified during authorization (:mod:`proxy.filters.intentions`).
"""

from functools import partial

from proxy.authz.jwt import JwtRejected, JwtVerifier
from proxy.filters.context import FilterContext
from proxy.filters.key_wait import pause_for_keys
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter, Pause
from proxy.message.local_reply import LocalReply


class JwtFilter(Filter):
    """Rejects requests without a valid token."""

    def __init__(self, context: FilterContext, jwt_verifier: JwtVerifier) -> None:
        self._verifier = jwt_verifier
        self._router = context.router
        self._on_rejected = context.on_rejected

    def on_request(self, exchange: Exchange) -> LocalReply | Pause | None:
        route = exchange.route
        if route is None:
            return None
        try:
            if route.service:
                self._verify_other_methods(exchange)
            if not route.jwt:
                return None
            request = exchange.verified_request = exchange.request()
            edit = self._verifier.verify(request, route.jwt)
        except JwtRejected as error:
            if error.wait is not None:
                return pause_for_keys(error.wait, partial(self.on_request, exchange))
            reply = error.reply()
            if self._on_rejected is not None:
                self._on_rejected(exchange, reply)
            return reply
        exchange.target, exchange.headers = edit.target(exchange.target), edit.headers(exchange.headers)
        return None

    def _verify_other_methods(self, exchange: Exchange) -> None:
        """Verify the JWT requirements that apply if the app honors a method override, or treats HEAD as GET.

        Only the request's own route may edit the request, so the edits for those requirements are discarded.
        """
        routing = self._router.routing if self._router is not None else None
        if routing is not None and routing.by_method and (required := routing.jwt_of_other_methods(exchange)):
            self._verifier.verify(exchange.request(), required)


def build(context: FilterContext) -> Filter | None:
    """Return the filter if a route requires a JWT."""
    if not context.routes_need_jwt:
        return None
    return JwtFilter(context, context.jwt_verifier or JwtVerifier(unavailable_reason="JWTs are not verified here"))
