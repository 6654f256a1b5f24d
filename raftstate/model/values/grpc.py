"""gRPC status codes."""

HTTP_EQUIVALENTS = {
    "OK": 200, "CANCELLED": 499, "UNKNOWN": 500, "INVALID_ARGUMENT": 400, "DEADLINE_EXCEEDED": 504, "NOT_FOUND": 404,
    "ALREADY_EXISTS": 409, "PERMISSION_DENIED": 403, "RESOURCE_EXHAUSTED": 429, "FAILED_PRECONDITION": 400,
    "ABORTED": 409, "OUT_OF_RANGE": 400, "UNIMPLEMENTED": 501, "INTERNAL": 500, "UNAVAILABLE": 503, "DATA_LOSS": 500,
    "UNAUTHENTICATED": 401,
}  # fmt: skip
"""The statuses in the order of their codes, with the mapping of ``google.rpc.Code``. Envoy's ejection uses it too."""
GRPC_STATUSES = tuple(HTTP_EQUIVALENTS)
"""The names of the statuses, by code."""
FAILED_GRPC_NAMES = frozenset(name for name, status in HTTP_EQUIVALENTS.items() if status >= 500)
"""The server errors."""
_NAMES = {str(code): name for code, name in enumerate(GRPC_STATUSES)}


def status_name(code: str) -> str:
    """Return the name of a status, or the code itself if it is unknown."""
    return _NAMES.get(code, code)


def http_equivalent(code: str) -> int:
    """Return the HTTP status that a ``grpc-status`` counts as. Clients read an undefined one as ``UNKNOWN``."""
    return HTTP_EQUIVALENTS[_NAMES.get(code, "UNKNOWN")]


def is_server_error(code: str) -> bool:
    """Whether a ``grpc-status`` is a server error. It is empty for a call without one."""
    return bool(code) and http_equivalent(code) >= 500
