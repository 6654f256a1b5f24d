"""gRPC status codes."""

from __future__ import annotations

GRPC_STATUSES = (
    "OK", "CANCELLED", "UNKNOWN", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "NOT_FOUND", "ALREADY_EXISTS",
    "PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "FAILED_PRECONDITION", "ABORTED", "OUT_OF_RANGE", "UNIMPLEMENTED",
    "INTERNAL", "UNAVAILABLE", "DATA_LOSS", "UNAUTHENTICATED",
)  # fmt: skip
"""The names of the statuses, by code."""
FAILED_GRPC = frozenset({"2", "4", "13", "14", "15"})
"""gRPC statuses that indicate a server error: unknown, deadline exceeded, internal, unavailable, data loss."""
FAILED_GRPC_NAMES = frozenset(GRPC_STATUSES[int(code)] for code in FAILED_GRPC)
