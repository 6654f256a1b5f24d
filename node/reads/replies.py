"""Converts a server's RPC replies. Client agents load this module without the server-side ones."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import msgspec

from node.access.queries import query_spec
from node.backend import Applied, QueryResult, ReadMode, Rejection
from node.protocol.wire import ApplyReply, QueryReply
from raftstate.model.wire import to_msgpack

SIGN_TIMEOUT_S = 10.0


def as_applied(reply: ApplyReply) -> Applied:
    """Return a write's outcome."""
    return Applied(reply.index, reply.value, Rejection(*reply.refusal) if reply.refusal else None)


def as_result(reply: QueryReply, mode: ReadMode, name: str) -> QueryResult:
    """Return a query's result; rows are model types where its declaration names one."""
    rows = _decoder_for(name).decode(reply.value)
    return QueryResult(
        reply.index, reply.known_leader, reply.last_contact_ms, rows, mode, reply.applied_index, reply.filtered
    )


def as_reply(result: QueryResult) -> QueryReply:
    """Return a local query's result in the form in which it is sent."""
    value = msgspec.Raw(to_msgpack(result.raw))
    return QueryReply(
        result.index, result.applied_index, result.known_leader, result.last_contact_ms, value, result.filtered
    )


@lru_cache(maxsize=256)
def _decoder_for(query: str) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(query_spec(query).result)
