"""Decodes a server's RPC replies. Client agents load this module without the server-side ones."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import msgspec

from node.backend import Applied, QueryResult, ReadMode, Rejection
from node.protocol import ApplyReply, QueryReply
from node.reads.views import VALUE_TYPES

SIGN_TIMEOUT_S = 10.0
SHARED_BYTES_MAX = 32 * 1024


def as_applied(reply: ApplyReply) -> Applied:
    """Return a write's outcome."""
    return Applied(reply.index, reply.value, Rejection(*reply.refusal) if reply.refusal else None)


def as_result(reply: QueryReply, mode: ReadMode, name: str) -> QueryResult:
    """Return a query's result; rows are model types where `VALUE_TYPES` names one."""
    if name in VALUE_TYPES and len(reply.value) <= SHARED_BYTES_MAX:
        value = _shared_rows(name, bytes(reply.value))
    else:
        value = msgspec.msgpack.decode(reply.value, type=VALUE_TYPES.get(name, object))
    return QueryResult(
        reply.index, reply.known_leader, reply.last_contact_ms, value, mode, reply.applied_index, reply.filtered
    )


@lru_cache(maxsize=32)
def _shared_rows(name: str, encoded: bytes) -> Any:
    """Decode rows once for repeated reads, whose rendered response is then found by identity."""
    return msgspec.msgpack.decode(encoded, type=VALUE_TYPES[name])
