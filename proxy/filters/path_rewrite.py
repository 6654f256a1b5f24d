# mypy: disable-error-code="explicit-override"
"""Rewrites a request's host and path. A path that would traverse out of its new prefix is rejected."""

from proxy.filters.context import FilterContext
from proxy.http.errors import BadRequest
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.http.rewrite import rewrite_target
from proxy.message.local_reply import LocalReply


class PathRewriteFilter(Filter):
    """Applies the route's ``PrefixRewrite`` or ``URLRewrite``."""

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        route = exchange.route
        if route is not None and route.host_rewrite:
            exchange.headers = exchange.headers.with_host(route.host_rewrite)
        if route is not None and route.rewrites:
            try:
                exchange.target = rewrite_target(exchange.target, route.rewrites)
            except BadRequest as error:
                return error.reply()
        return None


def build(context: FilterContext) -> Filter | None:
    """Return the filter if the upstream has routes."""
    return PathRewriteFilter() if context.has_routes else None
