"""Reason codes of the HTTP API's error responses, for clients that act on the cause and must not parse the text."""

from __future__ import annotations

REASON_HEADER = "X-Lictor-Reason"
OUTCOME_HEADER = "X-Lictor-Outcome"
"""Whether a failed write was applied: ``unknown`` or, for a restore, ``not-applied``."""

TOKEN_UNVERIFIED = "token-unverified"  # noqa: S105 - not a secret
"""403: no server is reachable to verify the ACL token, which may well be valid."""
STREAM_IN_USE = "stream-held"
"""409: another process holds the configuration stream of this sidecar or its instance."""
PROMOTION_PENDING = "promotion-pending"
"""409: the promotion is still running; the same request waits for it again."""
RETRY_UNSAFE = "retry-unsafe"
"""500: the outcome of a write that was forwarded to Consul is unknown, and a retry could apply it twice."""
CODES = frozenset({TOKEN_UNVERIFIED, STREAM_IN_USE, PROMOTION_PENDING, RETRY_UNSAFE})

_OLDER_TEXTS = {TOKEN_UNVERIFIED: "the token cannot be checked now", STREAM_IN_USE: "stop that process"}
"""Agents before 0.4.0 send no codes, so their errors are recognized by these texts, which no longer change."""


def reason_code(header: str | None, text: str) -> str:
    """Return the code of an error response with this header and text; empty if it has none."""
    return header or next((code for code, words in _OLDER_TEXTS.items() if words in text), "")
