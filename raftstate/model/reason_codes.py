"""Reason codes of errors. Code that acts on an error uses its code, and never its message, which quotes users' names.

Every HTTP error response and every RPC error carries one. ``docs/reference/http-api.md`` describes them.
"""

import re

REASON_HEADER = "X-Lictor-Reason"
ORIGINAL_HEADER = "X-Lictor-Original"
"""After a restore: a server on which the snapshot's cluster still runs, percent-encoded."""
OUTCOME_HEADER = "X-Lictor-Outcome"
"""Whether a failed write was applied: ``unknown`` or, for a restore, ``not-applied``."""

BAD_REQUEST = "bad-request"
NOT_FOUND = "not-found"
REJECTED = "rejected"
CONFLICT = "conflict"
INTERNAL = "internal"
UNSUPPORTED = "unsupported"
UNKNOWN_METHOD = "unknown-method"
UNKNOWN_KIND = "unknown-kind"
NO_PROTOCOL = "no-protocol"
ACLS_DISABLED = "acls-disabled"
PERMISSION_DENIED = "permission-denied"
TOKEN_NOT_FOUND = "token-not-found"  # noqa: S105 - not a secret
TOKEN_UNVERIFIED = "token-unverified"  # noqa: S105 - not a secret
TOKEN_OUTDATED = "token-outdated"  # noqa: S105 - not a secret
NO_LEADER = "no-leader"
LOST_QUORUM = "lost-quorum"
UNREACHABLE = "unreachable"
STOPPED = "stopped"
TOO_BUSY = "too-busy"
THROTTLED = "throttled"
TIMEOUT = "timeout"
UNKNOWN_OUTCOME = "unknown-outcome"
RETRY_UNSAFE = "retry-unsafe"
UNKNOWN_DATACENTER = "unknown-datacenter"
DATACENTER_UNREACHABLE = "datacenter-unreachable"
STREAM_IN_USE = "stream-held"
SERVERS_DOWN = "servers-down"
SECURED = "secured"
PROMOTION_PENDING = "promotion-pending"
NOT_ADMITTED = "not-admitted"
DUPLICATE_SERVER = "duplicate-server"
MAYBE_A_COPY = "maybe-a-copy"

LEADERLESS = (NO_LEADER, LOST_QUORUM)
NO_PATH = (UNKNOWN_DATACENTER, DATACENTER_UNREACHABLE)

_BY_STATUS = {400: BAD_REQUEST, 401: ACLS_DISABLED, 403: PERMISSION_DENIED, 404: NOT_FOUND, 429: TOO_BUSY,
              501: UNSUPPORTED, 504: TIMEOUT}  # fmt: skip
_OLDER_MESSAGES = (
    (DATACENTER_UNREACHABLE, (500,), r"^No path to"),
    (NO_LEADER, (500, 503), r"No cluster leader"),
    (UNKNOWN_OUTCOME, (500,), r"\boutcome (of .* )?is unknown"),  # never a rejection, even if a proxy drops the code
    (TOKEN_UNVERIFIED, (403,), r"the token cannot be checked now"),
    (TOKEN_NOT_FOUND, (403,), r"ACL not found$"),
    (ACLS_DISABLED, (500,), r"ACL support disabled"),
    (STREAM_IN_USE, (409,), r"stop that process"),
    (CONFLICT, (409, 500), r"duplicate intention|intention .*already exists"),
    (UNKNOWN_KIND, (400, 500), r"invalid config entry kind"),
    (UNKNOWN_METHOD, (400,), r"^unknown method "),
    (UNSUPPORTED, (400,), r"^(unknown operator |there is no query |query \S+ has no parameter )"),
    (UNSUPPORTED, (400, 403, 500), r"UUID must be 36 characters"),  # Consul before 1.9 takes "exact" for an ID
    (UNSUPPORTED, (400, 500), r"must be enabled|can't find (method|service)|token replication is required"),
)
"""For errors that arrive without a code, as all of Consul's do."""


def code_for_status(status: int) -> str:
    """Return the code of an error that has no more specific one."""
    return _BY_STATUS.get(status, REJECTED)


def reason_code(sent: str | None, status: int, text: str) -> str:
    """Return the code of a received error: the one that was sent, or else the one that its message stands for."""
    if sent:
        return sent
    for code, statuses, pattern in _OLDER_MESSAGES:
        if status in statuses and re.search(pattern, text, re.IGNORECASE):
            return code
    return code_for_status(status)
