"""Relays the remote calls of client agents over this server's links. Their watches share this server's streams."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any, cast

from node import protocol
from node.federation.backend import SNAPSHOT_TIMEOUT_S, RemoteBackends, Route
from node.federation.messages import WATCH, RemoteRequest
from node.protocol import QueryRequest, decode, encode
from node.rpc.server import Call


class Relay:
    """The handlers of `protocol.REMOTE` and `protocol.REMOTE_STREAM` on the RPC port."""

    def __init__(self, route: Route, backends: RemoteBackends) -> None:
        self._route, self._backends = route, backends

    async def call(self, call: Call) -> bytes:
        """Relay a call once. The agent retries it, because only the agent knows whether that is safe."""
        request = decode(call.body, RemoteRequest)
        if request.method == protocol.QUERY:
            return encode(await self._backends.of(request.datacenter).fetch(decode(request.body, QueryRequest)))
        timeout_s = min(request.timeout_s or call.remaining_s(), SNAPSHOT_TIMEOUT_S)
        if call.chunks is not None:
            async with self._route.bulk_connection(request.datacenter) as connection:
                return await connection.upload(protocol.REMOTE, call.body, call.upload(), timeout_s)
        remote = await self._route.connection(request.datacenter, timeout_s)
        return await remote.call(protocol.REMOTE, call.body, timeout_s)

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
            aclosing(cast(Any, connection.stream(protocol.REMOTE_STREAM, call.body))) as chunks,
        ):
            async for chunk in chunks:
                yield chunk
