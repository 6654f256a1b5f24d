"""Relays the remote calls of client agents over this server's links. Their watches share this server's streams."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial

from node.errors import NodeError, NoPath, Unreachable
from node.links.backend import READ_TIMEOUT_S, RemoteBackends, Route
from node.links.early_query import EarlyQuery
from node.links.messages import WATCH, RemoteRequest
from node.protocol import wire
from node.protocol.wire import QueryRequest, decode, encode
from node.rpc import transfer
from node.rpc.server import Call, Reply
from raftstate.model.clusters import peer_of

CALL_TIMEOUT_S_MAX = 600.0


class Relay:
    """The handlers of `wire.REMOTE` and `wire.REMOTE_STREAM` on the RPC port."""

    def __init__(self, route: Route, backends: RemoteBackends) -> None:
        self._route, self._backends = route, backends

    def call_directly(self, call: Call, reply: Reply) -> bool:
        """Relay a query and its response unchanged, without a task, if the datacenter's link is up."""
        request = decode(call.body, RemoteRequest)
        if request.method != wire.QUERY or peer_of(request.datacenter):
            return False
        if (connection := self._route.open_connection(request.datacenter)) is None:
            return False
        on_outcome = partial(self._on_outcome, call, reply, time.monotonic())
        try:
            connection.start_call(wire.REMOTE, call.body, READ_TIMEOUT_S, on_outcome)
        except NodeError:
            return False
        return True

    def _on_outcome(self, call: Call, reply: Reply, sent_at: float, outcome: bytes | NodeError) -> None:
        if isinstance(outcome, bytes):
            reply.send(outcome)
        else:
            reply.continue_with(partial(self._recover, outcome, sent_at), call)

    async def _recover(self, error: NodeError, sent_at: float, call: Call) -> bytes:
        """Treat a query's error as that of its first attempt in `call`, which may retry it or use a watch."""
        request = decode(call.body, RemoteRequest)
        attempt = EarlyQuery(request.datacenter, decode(request.body, QueryRequest))
        attempt.outcome.set_result(error)
        remaining_s = sent_at + READ_TIMEOUT_S - time.monotonic()
        return encode(await self._backends.get(request.datacenter).fetch(attempt.request, attempt, remaining_s))

    async def call(self, call: Call) -> bytes:
        """Relay a call once. The agent retries it, because only the agent knows whether that is safe."""
        request = decode(call.body, RemoteRequest)
        if request.method == wire.QUERY:
            return encode(await self._backends.of(request.datacenter).fetch(decode(request.body, QueryRequest)))
        if call.chunks is not None:
            return await self._upload(request.datacenter, call)
        timeout_s = min(request.timeout_s or call.remaining_s(), CALL_TIMEOUT_S_MAX)
        remote = await self._route.connection(request.datacenter, timeout_s)
        return await remote.call(wire.REMOTE, call.body, timeout_s)

    async def _upload(self, datacenter: str, call: Call) -> bytes:
        """Relay a restore. Raises NoPath only if it was certainly not applied, which the agent cannot tell."""
        chunks = transfer.Outgoing(call.upload())
        async with self._route.bulk_connection(datacenter) as connection:
            try:
                return await transfer.upload(connection, wire.REMOTE, call.body, chunks)
            except Unreachable as error:
                if chunks.has_ended:
                    raise
                raise NoPath(f"No path to datacenter {datacenter!r}: {error}") from None

    async def stream(self, call: Call) -> AsyncGenerator[bytes, None]:
        """Relay a watch or a snapshot."""
        request = decode(call.body, RemoteRequest)
        if request.method == WATCH:
            backend = self._backends.of(request.datacenter)
            watch, version = backend.watches.get(decode(request.body, QueryRequest)), 0
            with watch.reading():
                while True:
                    await watch.changed(version)
                    version = watch.version
                    yield encode(watch.latest())
        async with (
            self._route.bulk_connection(request.datacenter) as connection,
            aclosing(transfer.download(connection, wire.REMOTE_STREAM, call.body)) as chunks,
        ):
            async for chunk in chunks:
                yield chunk
