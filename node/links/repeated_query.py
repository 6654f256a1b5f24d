"""A remote query that is sent again and again, without a task.

After a round trip between datacenters the CPU's caches are cold, so every function on the path adds latency.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from node.backend import OnResult, QueryResult
from node.errors import NodeError
from node.links.messages import RemoteRequest, RemoteResult
from node.protocol import wire
from node.protocol.wire import QueryRequest, decode, encode
from node.reads.replies import as_result, with_rows
from node.rpc.client import ClientConnection


class RepeatedQuery:
    """A `node.backend.RepeatableQuery` that crosses the link. Unchanged rows are not decoded again."""

    def __init__(
        self,
        datacenter: str,
        request: QueryRequest,
        open_connection: Callable[[str], ClientConnection | None],
        timeout_s: float,
    ) -> None:
        self._datacenter, self._open_connection, self._timeout_s = datacenter, open_connection, timeout_s
        self._name, self._mode = request.name, wire.read_mode(request.mode)
        self._body = encode(RemoteRequest(datacenter, wire.QUERY, encode(request)))
        self._encoded_rows = b""
        self._rows: Any = None

    def __call__(self, on_result: OnResult) -> bool:
        """See `RepeatableQuery`."""
        if (connection := self._open_connection(self._datacenter)) is None:
            return False
        try:
            connection.start_call(wire.REMOTE, self._body, self._timeout_s, partial(self._finish, on_result))
        except NodeError:
            return False
        return True

    def _finish(self, on_result: OnResult, outcome: bytes | NodeError) -> None:
        try:
            result = self._decode(outcome) if isinstance(outcome, bytes) else None
        except (NodeError, ValueError):
            result = None
        on_result(result)

    def _decode(self, body: bytes) -> QueryResult | None:
        remote = decode(body, RemoteResult)
        if remote.outage:
            return None
        reply = remote.reply
        if (encoded := bytes(reply.value)) != self._encoded_rows:
            self._rows, self._encoded_rows = as_result(reply, self._mode, self._name).raw, encoded
        return with_rows(reply, self._mode, self._rows)
