"""gRPC status codes."""

from __future__ import annotations

GRPC_STATUSES = (
    "OK", "CANCELLED", "UNKNOWN", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "NOT_FOUND", "ALREADY_EXISTS",
    "PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "FAILED_PRECONDITION", "ABORTED", "OUT_OF_RANGE", "UNIMPLEMENTED",
    "INTERNAL", "UNAVAILABLE", "DATA_LOSS", "UNAUTHENTICATED",
)  # fmt: skip
"""The names of the statuses, by code."""
_NAMES = {str(code): name for code, name in enumerate(GRPC_STATUSES)}
FAILED_GRPC = frozenset({"2", "4", "13", "14", "15"})
"""gRPC statuses that indicate a server error: unknown, deadline exceeded, internal, unavailable, data loss."""
FAILED_GRPC_NAMES = frozenset(GRPC_STATUSES[int(code)] for code in FAILED_GRPC)
REJECTION_STATUSES = {"7": 403, "12": 405}
"""The HTTP equivalents of permission denied and unimplemented. Other client errors depend on the call's content."""


def status_name(code: str) -> str:
    """Return the name of a status, or the code itself if it is unknown."""
    return _NAMES.get(code, code)
