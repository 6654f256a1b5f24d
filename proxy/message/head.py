"""The heads of requests and responses, as filters and the router see them."""

from typing import Final

from proxy.message.headers import NO_HEADERS, Headers

CLIENT_CERT: Final = b"x-forwarded-client-cert"
CALLER_RETRIES: Final = b"x-lictor-caller-retries"
"""Asks the destination's sidecar to pass on the app's resets, so that the calling proxy can retry the request."""
ONLY_WITH_HYPHENS: Final = frozenset((b"content-length", b"transfer-encoding", CLIENT_CERT))
"""Header names that are accepted only when spelled with hyphens.

CGI-like apps read ``_`` and ``.`` as ``-``. The codecs drop such spellings, which could forge identity or framing.
"""
_METHOD_NAMES: Final = {
    name.encode(): name for name in ("GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE", "CONNECT")
}
_IDEMPOTENT: Final = frozenset((b"GET", b"HEAD", b"OPTIONS", b"TRACE", b"PUT", b"DELETE"))


class RequestView:
    """The parts of a request that rules match on."""

    def __init__(self, method: bytes, target: bytes, headers: Headers) -> None:
        self.method = method
        self.target = target
        """The path and query."""
        self.headers = headers
        """Includes ``Host``, which stands for HTTP/2's ``:authority``."""

    def forwarded_headers(self) -> Headers:
        """Return the headers that rules match on."""
        return self.headers

    @property
    def method_name(self) -> str:
        """The method as text."""
        return _METHOD_NAMES.get(self.method) or self.method.decode("latin-1")

    @property
    def idempotent(self) -> bool:
        """Whether repeating the request has the same effect as sending it once (RFC 9110, section 9.2.2)."""
        return self.method in _IDEMPOTENT


class RequestHead(RequestView):
    """A request's head as it was received and validated."""

    def __init__(self, method: bytes, target: bytes, headers: Headers) -> None:
        super().__init__(method, target, headers)
        self.authority = b""
        """The value of ``Host`` or ``:authority``."""
        self.scheme = b"http"
        self.grpc = False
        self.upgrade = b""
        """The protocols in ``Upgrade``, if the connection may switch to each of them."""


class ResponseHead:
    """A response's head. Response filters replace :attr:`headers`."""

    def __init__(self, status: int, headers: Headers) -> None:
        self.status = status
        self.headers = headers


NO_REQUEST: Final = RequestHead(b"", b"", NO_HEADERS)
"""Placeholder for the head of a request that was rejected before it could be parsed."""
