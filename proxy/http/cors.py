"""A compiled CORS policy: the allowed origins, and the response headers for them. Pure.

Sources: the Fetch standard (CORS protocol), and the CORS filter of Kubernetes' Gateway API.
"""

import re
from typing import Final

from proxy.message.headers import Field, HeaderNames, Headers, headers_of
from raftstate.model.proxy.route_filters import Cors

_CORS_HEADERS: Final = HeaderNames((), prefixes=(b"access-control-",))
_VARY: Final = headers_of([(b"vary", b"Origin")])
_DEFAULT_PORTS: Final = {b"http": b"80", b"https": b"443"}
_HOSTNAME: Final = re.compile(rb"[a-z0-9_-]+(?:\.[a-z0-9_-]+)*\.?")


def _parts(origin: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the scheme, host and port of an origin."""
    scheme, _, authority = origin.lower().partition(b"://")
    host, colon, port = authority.rpartition(b":")
    if not colon or port.endswith(b"]"):
        return scheme, authority, _DEFAULT_PORTS.get(scheme, b"")
    return scheme, host, port


def _joined(names: tuple[str, ...]) -> bytes:
    return ", ".join(names).encode()


class CorsPolicy:
    """The ``CORS`` filter of one rule."""

    def __init__(self, cors: Cors) -> None:
        self._any_origin = "*" in cors.allow_origins
        self._origins = [_parts(origin.encode()) for origin in cors.allow_origins if origin != "*"]
        self._credentials = cors.allow_credentials
        self._methods = _joined(cors.allow_methods).upper()
        self._headers = _joined(cors.allow_headers)
        self._exposed = _joined(cors.expose_headers)
        self._max_age = b"%d" % cors.max_age

    def allows(self, origin: bytes) -> bool:
        """Whether pages of this origin may read responses. Sandboxed pages (``null``) never get credentials."""
        if self._any_origin:
            return bool(origin) and not (self._credentials and origin == b"null")
        scheme, host, port = _parts(origin)
        for allowed_scheme, allowed_host, allowed_port in self._origins:
            if allowed_host.startswith(b"*"):
                matches = host.endswith(allowed_host[1:]) and _HOSTNAME.fullmatch(host) is not None
            else:
                matches = host == allowed_host
            if matches and scheme == allowed_scheme and port == allowed_port:
                return True
        return False

    def preflight(self, request: Headers) -> Headers:
        """Return the headers specific to a preflight response. ``*`` echoes what was requested."""
        methods, headers = self._methods, self._headers
        if methods == b"*":
            methods = request.first(b"access-control-request-method") or b""
        if headers == b"*":
            headers = b", ".join(request.values(b"access-control-request-headers"))
        fields = [
            (b"access-control-allow-methods", methods),
            (b"access-control-allow-headers", headers),
            (b"access-control-max-age", self._max_age),
            (b"vary", b"Access-Control-Request-Method, Access-Control-Request-Headers"),
        ]
        return headers_of([field for field in fields if field[1]])

    def response(self, origin: bytes, headers: Headers) -> Headers:
        """Return a response's headers with this policy's CORS headers in place of the app's."""
        headers = headers.without(_CORS_HEADERS)
        if not self.allows(origin):
            return headers.plus(_VARY)
        fields: list[Field] = [(b"access-control-allow-origin", origin), (b"vary", b"Origin")]
        exposed = self._exposed
        if self._credentials:
            fields.append((b"access-control-allow-credentials", b"true"))
            if exposed == b"*":  # with credentials, browsers treat "*" as a literal header name
                exposed = b", ".join(sorted({field[0] for field in headers.fields()}))
        if exposed:
            fields.append((b"access-control-expose-headers", exposed))
        return headers.plus(headers_of(fields))
