"""Classifies how a call has ended, for counters, load balancing, outlier detection and canaries. Pure.

=============== ============================== ========================== =====================================
Outcome         HTTP                           TCP                        Effect
=============== ============================== ========================== =====================================
`SUCCESS`       below 400                      accepted
`CLIENT_ERROR`  4xx, or a malformed request    denied                     says nothing about the instance
`ERROR`         5xx, or no complete response   failed, or lost            counts against the instance
=============== ============================== ========================== =====================================

A gRPC status counts as its HTTP equivalent (`raftstate.model.values.grpc`).
"""

from typing import Final

from proxy.message.local_reply import MALFORMED
from raftstate.model.values.grpc import http_equivalent

SUCCESS: Final = 0
CLIENT_ERROR: Final = 1
ERROR: Final = 2


def effective_status(status: int, grpc_status: bytes) -> int:
    """Return a response's HTTP status or, if that is a success, the equivalent of its ``grpc-status``."""
    if not grpc_status or grpc_status == b"0" or not 0 < status < 400:
        return status
    return http_equivalent(grpc_status.decode("latin-1"))


def outcome_of_status(status: int) -> int:
    """Classify an `effective_status`, which is 0 without a complete response."""
    if status >= 500 or status == 0:
        return ERROR
    return CLIENT_ERROR if status >= 400 else SUCCESS


def outcome_of(status: int, origin: str, grpc_status: bytes) -> int:
    """Classify a request that has ended. ``origin``: see :mod:`proxy.message.local_reply`."""
    outcome = outcome_of_status(effective_status(status, grpc_status))
    if outcome == ERROR and status and origin == MALFORMED:
        return CLIENT_ERROR  # as with a 505 for an unknown HTTP version
    return outcome
