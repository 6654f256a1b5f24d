"""Forward authentication: asks a mesh service whether each request may pass.

The service gets a GET request with the client's headers and a description of the original request, under the names
that Traefik and nginx use. A 2xx response admits the request. A 3xx or 4xx response goes to the client, so that the
service can redirect to its login page. Anything else, and every failure, rejects the request.
"""

import re
from typing import Final, override
from urllib.parse import quote, unquote_to_bytes

from proxy.filters.context import FilterContext
from proxy.filters.forwarded_headers import public_host
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter, Pause
from proxy.matching.method_override import OVERRIDE_HEADERS
from proxy.message.head import ResponseHead
from proxy.message.headers import Field, HeaderNames, Headers, folded, headers_of
from proxy.message.local_reply import AUTH_DENIED, AUTH_UNAVAILABLE, BAD_REQUEST, LocalReply
from proxy.router.subrequest import RouteToService, Subrequest, SubrequestFailed, Subrequests
from raftstate.model.proxy.gateway_filters import ForwardAuth

_CREDENTIALS: Final = (b"authorization", b"cookie")
"""Never stripped as identity headers: the authentication service needs the client's values, even to replace them."""
_NOT_FORWARDED: Final = HeaderNames(
    (
        b"content-length", b"expect", b"te", b"trailer", b"forwarded", b"x-real-ip",
        b"x-forwarded-for", b"x-forwarded-proto", b"x-forwarded-method", b"x-forwarded-uri",
    ),
    prefixes=(b"x-auth-request-",),
)  # fmt: skip
_CONDITIONS: Final = HeaderNames((b"range",), prefixes=(b"if-",))
_CONDITION_STATUSES: Final = (304, 412, 416)
"""With these, the service has applied the conditions to its own resource, and has decided nothing."""
_FORWARDED_HOST: Final = HeaderNames((b"x-forwarded-host",))
_NOT_RELAYED: Final = HeaderNames((b"content-length", b"transfer-encoding", b"connection", b"upgrade", b"date"))
_PARENT_SEGMENT: Final = re.compile(rb"[/\\]\.\.(?:[/\\;]|$)")
_AMBIGUOUS_PATH: Final = LocalReply(400, BAD_REQUEST, "this route does not accept a path with a '..' segment")
_AMBIGUOUS_METHOD: Final = LocalReply(400, BAD_REQUEST, "this route does not accept method-override headers")


class AuthServiceFilter(Filter):
    """The base of the filters that ask another service about a request.

    *Identity headers* are those that are copied from the service's response to the request. They are removed from
    every incoming request, so that no client can forge them.
    """

    def __init__(self, identity_headers: HeaderNames) -> None:
        self._identity_headers = identity_headers

    def remove_identity_headers(self, exchange: Exchange) -> None:
        """Remove the identity headers that the client has sent."""
        exchange.headers = exchange.headers.without(self._identity_headers)

    @override
    def allows_trailer(self, exchange: Exchange, name: bytes) -> bool:
        return not self._identity_headers.includes(name)


def ambiguity_of(exchange: Exchange) -> LocalReply | None:
    """Return the rejection of a request whose path or method the service and the app could read differently."""
    if _PARENT_SEGMENT.search(unquote_to_bytes(unquote_to_bytes(exchange.target.partition(b"?")[0]))):
        return _AMBIGUOUS_PATH
    if any(exchange.headers.values_folded(name) for name in OVERRIDE_HEADERS):
        return _AMBIGUOUS_METHOD
    return None


def relayed_headers(fields: list[Field]) -> Headers:
    """Return the headers of the service's denial that the client may receive."""
    return headers_of(fields).without(_NOT_RELAYED)


class ForwardAuthFilter(AuthServiceFilter):
    """Authenticates a request if its route requires that."""

    def __init__(self, subrequests: Subrequests, identity_headers: HeaderNames) -> None:
        super().__init__(identity_headers)
        self._subrequests = subrequests

    @override
    def on_request(self, exchange: Exchange) -> LocalReply | Pause | None:
        self.remove_identity_headers(exchange)
        settings = exchange.route.forward_auth if exchange.route is not None else None
        if settings is None:
            return None
        if (rejection := ambiguity_of(exchange)) is not None:
            return rejection
        host = headers_of([(b"x-forwarded-host", public_host(exchange))])
        exchange.headers = exchange.headers.without(_FORWARDED_HOST).plus(host)
        exchange.keep_trailers = False
        return Pause(self._authenticate(exchange, settings))

    def _add_to_response(self, exchange: Exchange, headers: Headers) -> None:
        """Have these headers added to the response."""
        if headers.fields():
            exchange.set_filter_state(self, headers)

    @override
    def on_response(self, exchange: Exchange, response: ResponseHead) -> None:
        headers = exchange.filter_state(self)
        if isinstance(headers, Headers):
            response.headers = response.headers.plus(headers)

    async def _authenticate(self, exchange: Exchange, settings: ForwardAuth) -> LocalReply | None:
        path, headers = settings.path.encode(), _auth_request_headers(exchange)
        try:
            response = await self._subrequests.get(settings.service, path, headers, settings.timeout_s)
            if response.status in _CONDITION_STATUSES and headers.has_any(_CONDITIONS):
                headers = headers.without(_CONDITIONS)
                response = await self._subrequests.get(settings.service, path, headers, settings.timeout_s)
        except SubrequestFailed as error:
            return _unavailable(settings, str(error))
        if response.status >= 500:
            return _unavailable(settings, f"it responded with {response.status}")
        cookies = headers_of(field for field in response.fields if field[0] == b"set-cookie")
        if response.status >= 300:
            return _sign_in_redirect(exchange, settings, response.status, cookies) or _relayed(response)
        names = {name.lower().encode() for name in settings.copy_headers}
        identity = headers_of(field for field in response.fields if field[0] in names)
        exchange.headers = exchange.headers.without(HeaderNames(names)).plus(identity)
        self._add_to_response(exchange, cookies)  # the service may have refreshed the session
        return None


def _url_of(exchange: Exchange) -> bytes:
    return b"%b://%b%b" % (exchange.scheme, public_host(exchange), exchange.target)


def _auth_request_headers(exchange: Exchange) -> Headers:
    """Return the client's headers, plus headers that describe the request and cannot be spoofed."""
    address = exchange.client_address.encode()
    description = [
        (b"x-forwarded-method", exchange.method),
        (b"x-forwarded-proto", exchange.scheme),
        (b"x-forwarded-uri", exchange.target),
        (b"x-forwarded-for", address),
        (b"x-real-ip", address),
        (b"x-original-method", exchange.method),
        (b"x-original-uri", exchange.target),
        (b"x-original-url", _url_of(exchange)),
    ]
    return exchange.headers.without(_NOT_FORWARDED).plus(headers_of(description))


def _unavailable(settings: ForwardAuth, failure: str) -> LocalReply:
    return LocalReply(503, AUTH_UNAVAILABLE, f"the authentication service {settings.service!r} failed: {failure}")


def _sign_in_redirect(exchange: Exchange, settings: ForwardAuth, status: int, cookies: Headers) -> LocalReply | None:
    """Return the redirect to the login page, if a browser that is loading a page got a 401."""
    url = settings.sign_in_url
    if status != 401 or not url or b"text/html" not in (exchange.headers.first(b"accept") or b""):
        return None
    location = f"{url}{'&' if '?' in url else '?'}rd={quote(_url_of(exchange), safe='')}"
    headers = headers_of([(b"location", location.encode()), (b"cache-control", b"no-store")])
    return LocalReply(302, AUTH_DENIED, "the request is not authenticated", headers.plus(cookies), b"")


def _relayed(response: Subrequest) -> LocalReply:
    headers = relayed_headers(response.fields)
    message = f"the authentication service responded with {response.status}"
    return LocalReply(response.status, AUTH_DENIED, message, headers, bytes(response.body))


def build(context: FilterContext) -> Filter | None:
    """Return the filter if a route has forward authentication."""
    auth_settings = [item for item in context.route_filters if isinstance(item, ForwardAuth)]
    if not auth_settings or context.router is None:
        return None
    names = {folded(name.encode()) for item in auth_settings for name in item.copy_headers}
    subrequests = Subrequests(context.router, RouteToService(context.router))
    return ForwardAuthFilter(subrequests, HeaderNames(names.difference(_CREDENTIALS)))
