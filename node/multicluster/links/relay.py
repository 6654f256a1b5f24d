"""Relays the remote calls of client agents over this server's links. Their watches share this server's streams."""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from msgspec.structs import replace

from node.backend.protocol import wire
from node.backend.protocol.callers import AGENT, Caller
from node.backend.protocol.wire import QueryRequest, decode, encode
from node.backend.rpc import transfer
from node.backend.rpc.methods import Call
from node.errors import NoPath, Unreachable
from node.multicluster.links.backend import RemoteBackends, Route
from node.multicluster.links.messages import WATCH, RemoteRequest

CALL_TIMEOUT_S_MAX = 600.0


def _from_agent(request: RemoteRequest, call: Call) -> bytes:
    """Return a request whose caller names the node in the agent's certificate."""
    caller = replace(request.caller or Caller(AGENT), node=call.peer.node, datacenter="")
    return encode(replace(request, caller=caller, host_token_id=""))


class Relay:
    """The handlers of `wire.REMOTE` and `wire.REMOTE_STREAM` on the RPC port."""

    def __init__(self, route: Route, backends: RemoteBackends) -> None:
        self._route = route
        self._backends = backends

    async def call(self, call: Call) -> bytes:
        """Relay a call once. The agent retries it, because only the agent knows whether that is safe."""
        request = decode(call.body, RemoteRequest)
        if request.method == wire.QUERY:
            return encode(await self._backends.of(request.datacenter).fetch(decode(request.body, QueryRequest)))
        if call.chunks is not None:
            return await self._upload(request.datacenter, _from_agent(request, call), call)
        timeout_s = min(request.timeout_s or call.remaining_s(), CALL_TIMEOUT_S_MAX)
        remote = await self._route.connection(request.datacenter, timeout_s)
        return await remote.call(wire.REMOTE, _from_agent(request, call), timeout_s)

    async def _upload(self, datacenter: str, body: bytes, call: Call) -> bytes:
        """Relay a restore. Raises NoPath only if it was certainly not applied, which the agent cannot tell."""
        chunks = transfer.Outgoing(call.upload())
        async with self._route.bulk_connection(datacenter) as connection:
            try:
                return await transfer.upload(connection, wire.REMOTE, body, chunks)
            except Unreachable as error:
                if chunks.has_ended:
                    raise
                raise NoPath(f"No path to datacenter {datacenter!r}: {error}") from None

    async def stream(self, call: Call) -> AsyncGenerator[bytes]:
        """Relay a watch or a snapshot."""
        request = decode(call.body, RemoteRequest)
        if request.method == WATCH:
            backend = self._backends.of(request.datacenter)
            watch = backend.watches.get(decode(request.body, QueryRequest))
            version = 0
            with watch.reading():
                while True:
                    await watch.changed(version)
                    version = watch.version
                    yield encode(replace(watch.latest(), token_version=backend.watches.token_version(watch)))
        async with (
            self._route.bulk_connection(request.datacenter) as connection,
            aclosing(transfer.download(connection, wire.REMOTE_STREAM, _from_agent(request, call))) as chunks,
        ):
            async for chunk in chunks:
                yield chunk
