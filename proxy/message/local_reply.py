"""Local replies: responses that the proxy generates itself instead of forwarding the request."""

from __future__ import annotations

import json
from typing import Final

from proxy.message.headers import NO_HEADERS, Headers, headers_of

APP: Final = "app"
"""The origin of a response that is not a local reply."""
CUT: Final = "cut"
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
        """The coarser ``origin`` of metrics and the access log."""
        self.public = public
        """Whether the message may be shown to ingress clients: it names nothing inside the mesh."""

    def __repr__(self) -> str:
        return self.code


BAD_REQUEST: Final = Reason("bad-request", MALFORMED, public=True)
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
RESPONSE_INTERRUPTED: Final = Reason("response-interrupted", CUT)
UPSTREAM_TIMEOUT: Final = Reason("upstream-timeout", TIMEOUT)
IDLE_TIMEOUT: Final = Reason("idle-timeout", TIMEOUT)

ENVOY_OVERLOADED: Final = headers_of([(b"x-envoy-overloaded", b"true")])
"""Marks a reply that is due to a concurrency limit, as Envoy does."""
_JSON: Final = headers_of([(b"content-type", b"application/json")])


class LocalReply:
    """A response of the proxy's own. Immutable, so one object can serve many requests."""

    def __init__(
        self, status: int, reason: Reason, message: str, headers: Headers = NO_HEADERS, body: bytes | None = None
    ) -> None:
        """Without ``body`` the client gets ``{"error": message}``; with it, ``headers`` give its content type."""
        self.status = status
        self.reason = reason
        self.message = message
        """What happened, for people. gRPC clients get it as ``grpc-message``."""
        self.headers = headers
        self.body = body
        self.entry: tuple[str, ...] = ()
        """The kind and name of the configuration entry that caused the reply, if that is known."""

    def __repr__(self) -> str:
        return f"LocalReply({self.status}, {self.reason.code}, {self.message!r})"

    def with_message(self, message: str) -> LocalReply:
        """Return the same reply with another message."""
        return LocalReply(self.status, self.reason, message, self.headers, self.body)

    def content(self) -> tuple[Headers, bytes]:
        """Return the response's headers, except for its length, and its body."""
        if self.body is not None:
            return self.headers, self.body
        return _JSON.plus(self.headers), json.dumps({"error": self.message}).encode() + b"\n"
