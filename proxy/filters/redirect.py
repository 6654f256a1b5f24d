# mypy: disable-error-code="explicit-override"
"""Redirects ingress clients, as the route specifies."""

from proxy.filters.context import FilterContext
from proxy.filters.forwarded_headers import public_host
from proxy.http.errors import BadRequest
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.http.rewrite import rewrite_target
from proxy.message.headers import headers_of
from proxy.message.local_reply import REDIRECT, LocalReply
from raftstate.model.proxy.plan import Redirect
from raftstate.model.values.address import partition_address


def location(to: Redirect, scheme: bytes, host: bytes, target: bytes) -> str:
    """Return the URL that a request is redirected to.

    ``host`` is the request's host, with an optional port. A change of scheme selects that scheme's default port,
    unless the redirect specifies a port.
    """
    authority = host.decode("latin-1")
    port = partition_address(authority)[1]
    name = authority.removesuffix(f":{port}")  # an IPv6 address keeps its brackets
    old_scheme = scheme.decode()
    new_scheme = to.scheme or old_scheme
    new_port = str(to.port) if to.port else port if new_scheme == old_scheme else ""
    base_url = f"{new_scheme}://{to.hostname or name}{_port_suffix(new_scheme, new_port)}"
    return base_url + (target.decode("latin-1") if target.startswith(b"/") else "/")


def _port_suffix(scheme: str, port: str) -> str:
    return "" if port in ("", {"http": "80", "https": "443"}.get(scheme)) else f":{port}"


class RedirectFilter(Filter):
    """Replies with the route's redirect."""

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        route = exchange.route
        if route is None or route.redirect is None:
            return None
        try:
            target = rewrite_target(exchange.target, route.rewrites)
        except BadRequest as error:
            return error.reply()
        url = location(route.redirect, exchange.scheme, public_host(exchange), target)
        headers = headers_of([(b"location", url.encode("latin-1"))])
        return LocalReply(route.redirect.status_code or 308, REDIRECT, url, headers, b"")


def build(context: FilterContext) -> Filter | None:
    """Return the filter at an ingress gateway."""
    return RedirectFilter() if context.ingress is not None else None
