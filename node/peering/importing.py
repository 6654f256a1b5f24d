"""Translates this cluster's remote calls into a peer's protocol.

Every read of a peer passes through here: tokens are dropped, writes are rejected, and responses are validated.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any, cast

from msgspec.structs import replace

from node.errors import NodeError, NoPath, Refused, TimedOut, Unreachable
from node.links import messages as links
from node.links.messages import RemoteRequest, RemoteResult
from node.peering.imported import import_reply, request_for
from node.peering.messages import QUERY, WATCH, PeerRequest, printable
from node.protocol import wire
from node.protocol.wire import QueryRequest, decode, encode
from node.rpc.client import ClientConnection

FIRST_RESULT_TIMEOUT_S = 10.0


class Imports:
    """A `node.links.backend.RemoteConnection` to a peer."""

    def __init__(self, cluster: str, connection: ClientConnection, relay_to: str = "") -> None:
        """``relay_to``: the peering's ID, if the connection leads to another server of this cluster."""
        self._cluster, self._connection, self._relay_to = cluster, connection, relay_to

    @property
    def last_read_at(self) -> float:
        """See RemoteConnection.last_read_at."""
        return self._connection.last_read_at

    def _translate(self, body: bytes, expected: str) -> tuple[QueryRequest, PeerRequest]:
        remote = decode(body, RemoteRequest)
        if remote.method != expected:
            raise Refused("a peer's cluster can only be read", http_status=403)
        query = decode(remote.body, QueryRequest)
        return query, replace(request_for(query), relay_to=self._relay_to)

    def _result(self, query: QueryRequest, request: PeerRequest, data: bytes) -> bytes:
        try:
            return encode(RemoteResult(import_reply(query, request.query, data)))
        except ValueError as error:
            raise NodeError(f"it sent an invalid result: {error}") from None

    def _error(self, error: NodeError) -> NodeError:
        """Return the error to report. A peer's own errors must not pass for this cluster's, such as an ACL denial."""
        if isinstance(error, Unreachable) and (self._connection.closed or self._relay_to):
            return Unreachable(printable(error))
        return NoPath.unreachable(self._cluster, printable(error))

    async def call(self, method: str, body: bytes, timeout_s: float) -> bytes:
        """See RemoteConnection.call."""
        query, request = self._translate(body, wire.QUERY)
        try:
            return self._result(query, request, await self._connection.call(QUERY, encode(request), timeout_s))
        except NodeError as error:
            raise self._error(error) from None

    async def stream(self, method: str, body: bytes, *, resumable: bool = False) -> AsyncIterator[bytes]:
        """See RemoteConnection.stream."""
        query, request = self._translate(body, links.WATCH)
        try:
            stream = self._connection.stream(WATCH, encode(request), timeout_s=FIRST_RESULT_TIMEOUT_S)
            async with aclosing(cast(Any, stream)) as items:
                async for data in items:
                    yield self._result(query, request, data)
        except TimedOut:
            raise self._error(NodeError("it did not respond in time")) from None
        except NodeError as error:
            raise self._error(error) from None
        raise self._error(NodeError("it ended the stream"))
