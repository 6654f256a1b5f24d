"""Counts HTTP requests against this node's configured rate limits."""

from __future__ import annotations

from aiohttp import web

from node.backend.fairness.usage import Party
from node.backend.overload.limits import READ_RATE, RPC_RATE, WRITE_RATE, ConfiguredLimits, is_limited

_EXEMPT_PATHS = ("/v1/agent/", "/v1/status/", "/v1/operator/", "/v1/mesh/", "/v1/session/renew/")
"""What an agent serves itself, what an operator needs during an overload, and what keeps locks."""


def admit(limits: ConfiguredLimits | None, request: web.Request, party: Party) -> None:
    """Raise Throttled if a request exceeds a limit."""
    applies = request.path.startswith("/v1/") and not request.path.startswith(_EXEMPT_PATHS)
    is_limited.set(applies)
    if applies and limits is not None and limits.is_limiting:
        limits.admit(party, RPC_RATE)
        limits.admit(party, READ_RATE if request.method == "GET" else WRITE_RATE)
