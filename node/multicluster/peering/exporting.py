"""Serves a peer's reads. They run against what is exported to that peer, whatever the request says."""

from collections.abc import AsyncGenerator
from typing import Any

from node.backend.interface import Backend, ReadMode
from node.backend.protocol import wire
from node.backend.protocol.wire import QueryReply, decode, encode
from node.backend.rpc.methods import Call
from node.backend.state_reads.replies import as_reply
from node.errors import BadRequest, NodeError, NoLeader, Refused
from node.multicluster.links.watches import next_change
from node.multicluster.peering.messages import PeerRequest
from raftstate.model.rows.peering import Peering
from raftstate.state.peer_queries import PEER_QUERIES

FOR_PEER = "peering.for_peer"
WATCH_CHECK_S = 1.0
"""How often an idle watch checks this server's contact with the leader."""


class Exports:
    """The handlers of `messages.QUERY` and `messages.WATCH` for one peering."""

    def __init__(self, backend: Backend, peering: Peering) -> None:
        self._backend = backend
        self._peering = {"peer": peering.name, "id": peering.id}

    def _params(self, request: PeerRequest) -> dict[str, Any]:
        if (query := PEER_QUERIES.get(request.query)) is None:
            raise BadRequest(f"a peer cannot run the query {request.query!r}")
        params = {name: request.params.get(name, "") for name in query.params}
        return {**self._peering, "query": request.query, "params": params}

    async def _read(self, params: dict[str, Any], mode: ReadMode) -> QueryReply:
        try:
            result = await self._backend.query(FOR_PEER, params, mode=mode)
        except NodeError:  # its message may name this cluster's servers
            raise NoLeader("the cluster has no leader") from None
        if not result.raw:
            raise Refused("the peering is not established", http_status=403)
        return await as_reply(result.with_value(result.raw[0], filtered=False))

    async def query(self, call: Call) -> bytes:
        """Run a query once."""
        request = decode(call.body, PeerRequest)
        return encode(await self._read(self._params(request), wire.read_mode(request.mode)))

    async def watch(self, call: Call) -> AsyncGenerator[bytes]:
        """Yield a query's result, and again whenever its value or KnownLeader changes.

        A change that the peer cannot see sends nothing, so that it does not learn when other services change.
        """
        backend = self._backend
        params = self._params(decode(call.body, PeerRequest))
        sent = None
        while True:
            reply = await self._read(params, "stale")
            if sent != (reply.value, reply.known_leader):
                sent = reply.value, reply.known_leader
                yield encode(reply)
            await next_change(backend, FOR_PEER, params, reply, WATCH_CHECK_S)
