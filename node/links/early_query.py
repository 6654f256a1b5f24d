"""A remote query that is sent before its request's handler runs."""

from __future__ import annotations

import asyncio

from node.errors import NodeError
from node.protocol.wire import QueryRequest


class EarlyQuery:
    """A call in flight. If no handler waits for it, its outcome is dropped."""

    __slots__ = ("datacenter", "outcome", "request")

    def __init__(self, datacenter: str, request: QueryRequest) -> None:
        self.datacenter, self.request = datacenter, request
        self.outcome: asyncio.Future[bytes | NodeError] = asyncio.get_running_loop().create_future()

    async def response(self) -> bytes:
        """Return the response. Raises the same errors as `ClientConnection.call`."""
        outcome = await self.outcome
        if isinstance(outcome, NodeError):
            raise outcome
        return outcome
