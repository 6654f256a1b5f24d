# mypy: disable-error-code="explicit-override"
"""Local replies: responses that the proxy generates itself instead of forwarding the request.

Each response has an *origin*, a label in metrics and the access log that tells where it came from: the app, or one of
the categories of local replies below.
"""

import json
from typing import Final
from urllib.parse import quote

from proxy.message.headers import NO_HEADERS, HeaderNames, Headers, headers_of

APP: Final = "app"
"""The origin of a response that is not a local reply."""
ABORTED: Final = "cut"
"""The origin of a request that got no complete response."""
DENIED: Final = "denied"
MALFORMED: Final = "malformed"
APP_DOWN: Final = "app-down"
TIMEOUT: Final = "timeout"
OVERLOADED: Final = "overloaded"
LIMITED: Final = "limited"
RATE_LIMITED: Final = "rate-limited"
FAULT: Final = "fault"


class Reason:
    """Why the proxy replied itself. Code branches on reasons, never on messages."""

    def __init__(self, code: str, origin: str, *, public: bool = False) -> None:
        self.code = code
        self.origin = origin
        """A coarser category than the code. It is the ``origin`` in metrics and the access log."""
        self.public = public
        """Whether the message may be shown to ingress clients: it names nothing inside the mesh."""

    def __repr__(self) -> str:
        return self.code


BAD_REQUEST: Final = Reason("bad-request", MALFORMED, public=True)
UNEXPECTED_TLS: Final = Reason("unexpected-tls", MALFORMED, public=True)
"""The client started a TLS handshake on a connection that carries plain HTTP."""
HEADER_LIMIT: Final = Reason("header-limit", MALFORMED, public=True)
"""The headers exceed a listener's ``MaxRequestHeadersKB``, which is below the default limit."""
HEADERS_TIMEOUT: Final = Reason("headers-timeout", TIMEOUT, public=True)
OUT_OF_MEMORY: Final = Reason("out-of-memory", OVERLOADED, public=True)
FILTER_FAILED: Final = Reason("filter-failed", DENIED, public=True)
INTENTION_DENIED: Final = Reason("intention-denied", DENIED)
METHOD_OVERRIDE_DENIED: Final = Reason("method-override-denied", DENIED, public=True)
PATH_NOT_EXPOSED: Final = Reason("path-not-exposed", DENIED)
JWT_MISSING: Final = Reason("jwt-missing", DENIED, public=True)
JWT_REJECTED: Final = Reason("jwt-rejected", DENIED, public=True)
ADDRESS_DENIED: Final = Reason("address-denied", DENIED, public=True)
AUTH_DENIED: Final = Reason("auth-denied", DENIED, public=True)
AUTH_UNAVAILABLE: Final = Reason("auth-unavailable", APP_DOWN)
AUTHZ_DENIED: Final = Reason("authz-denied", DENIED)
AUTHZ_UNAVAILABLE: Final = Reason("authz-unavailable", DENIED)
RATE_LIMIT: Final = Reason("rate-limit", RATE_LIMITED)
CLIENT_CONCURRENCY: Final = Reason("client-concurrency", LIMITED, public=True)
CIRCUIT_BREAKER: Final = Reason("circuit-breaker", LIMITED)
INJECTED_FAULT: Final = Reason("injected-fault", FAULT)
NO_ROUTE: Final = Reason("no-route", "no-route")
REDIRECT: Final = Reason("redirect", "redirect", public=True)
CORS_PREFLIGHT: Final = Reason("cors-preflight", "cors", public=True)
CORS_DENIED: Final = Reason("cors-denied", "cors", public=True)
ACME_CHALLENGE: Final = Reason("acme-challenge", "acme", public=True)
UPSTREAM_UNAVAILABLE: Final = Reason("upstream-unavailable", APP_DOWN)
UPSTREAM_FAILED: Final = Reason("upstream-failed", APP_DOWN)
RESPONSE_INTERRUPTED: Final = Reason("response-interrupted", ABORTED)
UPSTREAM_TIMEOUT: Final = Reason("upstream-timeout", TIMEOUT)
IDLE_TIMEOUT: Final = Reason("idle-timeout", TIMEOUT)
STREAM_TIMEOUT: Final = Reason("stream-timeout", TIMEOUT)
"""A timeout cut a response that had started, or an upgraded connection."""
IDLE_STREAM: Final = Reason("idle-stream", TIMEOUT)
"""The same, but the stream had been idle for so long that it was probably no longer in use."""

APP_FAILURES: Final[dict[Reason, tuple[str, ...]]] = {
    UPSTREAM_UNAVAILABLE: ("UH", "UF"),  # it does not accept the connection
    UPSTREAM_FAILED: ("UC", "UR", "UPE"),  # it closes the connection, resets the stream, or does not speak HTTP
    UPSTREAM_TIMEOUT: ("UT",),  # it exceeds LocalRequestTimeoutMs
}
"""The replies by which a sidecar reports that its instance has failed: the built-in proxy's reasons, with Envoy's
response flags. Callers of both kinds always count them against the instance."""
FAILURES_TO_EJECT: Final = 5
"""Both proxies eject an instance after this many of those in a row."""

ENVOY_OVERLOADED: Final = headers_of([(b"x-envoy-overloaded", b"true")])
"""Marks a reply that is due to a concurrency limit, as Envoy does."""
APP_DOWN_HEADER: Final = "x-lictor-app-down"
"""Tells a calling Envoy that a response is one of `APP_FAILURES`, and not the application's own."""
_APP_IS_DOWN: Final = headers_of([(APP_DOWN_HEADER.encode(), b"true")])
DENIED_BY_HEADER: Final = b"x-lictor-denied-by"
"""Tells a calling proxy that a response is the intentions' denial. It names the service, because an app behind Envoy
may relay the denial of its own call, which is then that app's response. Built-in callers remove it."""
DENIAL_MARK: Final = HeaderNames([DENIED_BY_HEADER])
_JSON: Final = headers_of([(b"content-type", b"application/json")])


def denied_by(service: str) -> bytes:
    """Return the value of `DENIED_BY_HEADER`."""
    return quote(service, errors="replace").encode()


class LocalReply:
    """A response generated by the proxy. Immutable, so one object can serve many requests."""

    def __init__(
        self, status: int, reason: Reason, message: str, headers: Headers = NO_HEADERS, body: bytes | None = None
    ) -> None:
        """Without ``body`` the client gets ``{"error": message}``; with it, ``headers`` give its content type."""
        self.status = status
        self.reason = reason
        self.message = message
        """A human-readable explanation. gRPC clients get it as ``grpc-message``."""
        self.headers = headers
        self.body = body
        self.entry: tuple[str, ...] = ()
        """The kind and name of the configuration entry that caused the reply, if known."""
        self.refusal_kind = ""
        """The value of a `raftstate.model.proxy.traffic.RefusalKind`, if one applies."""

    def __repr__(self) -> str:
        return f"LocalReply({self.status}, {self.reason.code}, {self.message!r})"

    def with_message(self, message: str) -> LocalReply:
        """Return the same reply with another message."""
        return LocalReply(self.status, self.reason, message, self.headers, self.body)

    def of_kind(self, refusal_kind: str) -> LocalReply:
        """Return the same reply with a `refusal_kind`."""
        reply = self.with_message(self.message)
        reply.refusal_kind = refusal_kind
        return reply

    def marked_for_envoy(self) -> LocalReply:
        """Return the reply with `APP_DOWN_HEADER`, if it says that the local application has failed."""
        if self.reason not in APP_FAILURES:
            return self
        return LocalReply(self.status, self.reason, self.message, self.headers.plus(_APP_IS_DOWN), self.body)

    def marked_as_denial(self, service: str) -> LocalReply:
        """Return the reply with `DENIED_BY_HEADER`."""
        headers = self.headers.plus(headers_of([(DENIED_BY_HEADER, denied_by(service))]))
        marked = LocalReply(self.status, self.reason, self.message, headers, self.body)
        marked.entry = self.entry
        marked.refusal_kind = self.refusal_kind
        return marked

    def content(self) -> tuple[Headers, bytes]:
        """Return the response's headers, except for its length, and its body."""
        if self.body is not None:
            return self.headers, self.body
        return _JSON.plus(self.headers), json.dumps({"error": self.message}).encode() + b"\n"
