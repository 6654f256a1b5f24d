"""Serves the calls that arrive over a link. They always run in this datacenter, and are never relayed again."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial

import msgspec
from msgspec.structs import replace

from node.backend.acl.host_tokens import catalog_reader
from node.backend.acl.queries import query_spec
from node.backend.acl.token_versions import unconfirmed_versions, with_current_tokens
from node.backend.acl.tokens import Principal
from node.backend.fairness.scheduler import Work
from node.backend.fairness.usage import Party
from node.backend.interface import QueryResult, ReadMode
from node.backend.protocol import wire
from node.backend.protocol.declarations import spec_of
from node.backend.protocol.wire import (
    ApplyRequest,
    OperatorRequest,
    QueryRequest,
    RestoreRequest,
    SaveRequest,
    decode,
    encode,
)
from node.backend.rpc.methods import Call
from node.backend.state_reads.replies import as_reply
from node.errors import BadRequest, NoLeader, Refused
from node.multicluster.federation.access import RemoteAccess
from node.multicluster.links.local_cluster import LocalCluster
from node.multicluster.links.messages import HOPS_MAX, WATCH, RemoteRequest, RemoteResult, hops
from node.multicluster.links.watches import next_change
from node.security.tls.contexts import Peer

REMOTE_ROLE = "remote"
WATCH_CHECK_S = 0.5
"""How often an idle watch checks its token and this server's contact with the leader. With the transit time, a
revocation must take less than a second."""


class RemoteCalls:
    """The handlers of `wire.REMOTE` and `wire.REMOTE_STREAM` for federated datacenters."""

    def __init__(self, local: LocalCluster) -> None:
        self._local = local
        self._access = RemoteAccess(local)

    def _unwrap(self, call: Call) -> RemoteRequest:
        """Decode a call, and record its hops for the calls that the current task makes."""
        request = decode(call.body, RemoteRequest)
        own = self._local.config.datacenter
        if request.datacenter.lower() != own.lower():
            raise BadRequest(f"a call for datacenter {request.datacenter[:80]!r} was sent to {own}")
        if not 0 <= request.hops < HOPS_MAX:
            raise Refused(
                f"the request was forwarded between datacenters {HOPS_MAX} times, last from {call.peer.datacenter} "
                f"to {own}: check that all datacenters have the same primary_datacenter",
                http_status=508,
            )
        hops.set(request.hops + 1)
        return request

    async def call(self, call: Call) -> bytes:
        """Run a read, a write, an operator RPC or a restore."""
        request = self._unwrap(call)
        try:
            return await with_current_tokens(partial(self._serve, call, request))
        except NoLeader as error:
            raise NoLeader(f"{error} (datacenter {self._local.config.datacenter})") from None

    async def _serve(self, call: Call, request: RemoteRequest) -> bytes:
        if request.method == wire.QUERY:
            query = decode(request.body, QueryRequest)
            return (await self._read(call, query, wire.read_mode(query.mode), self._guest(request)))[1]
        body = await self._authorized_body(request)
        return await self._local.methods.unary[request.method](_without_identity(call, body))

    def _guest(self, request: RemoteRequest) -> Principal | None:
        """Return the principal of a host's token for which the calling datacenter vouches."""
        return catalog_reader(request.host_token_id) if request.host_token_id and self._local.shares_acls() else None

    async def _authorized_body(self, request: RemoteRequest) -> msgspec.Struct:
        """Return the request as a client agent would send it. A missing token becomes an empty one."""
        match request.method:
            case wire.APPLY:
                write = decode(request.body, ApplyRequest)
                return ApplyRequest(write.request_id, write.command, token=write.token or "", caller=request.caller)
            case wire.OPERATOR:
                rpc = decode(request.body, OperatorRequest)
                await self._access.operate(rpc.token or "", spec_of(rpc.rpc_name, rpc.params))
                versions = unconfirmed_versions()
                return OperatorRequest(rpc.rpc_name, rpc.params, False, rpc.token or "", request.caller, versions)
            case wire.SNAPSHOT_RESTORE:
                restore = decode(request.body, RestoreRequest)
                return replace(restore, token=restore.token or "", caller=request.caller)
        raise _unknown_method(request)

    async def stream(self, call: Call) -> AsyncGenerator[bytes]:
        """Stream a watch or a snapshot."""
        request = self._unwrap(call)
        if request.method == WATCH:
            items = self._watch(call, decode(request.body, QueryRequest), self._guest(request))
        elif request.method == wire.SNAPSHOT_SAVE:
            save = decode(request.body, SaveRequest)
            body = SaveRequest(save.token or "", request.caller, save.stale)
            items = self._local.methods.streaming[request.method](_without_identity(call, body))
        else:
            raise _unknown_method(request)
        async with aclosing(items):
            async for item in items:
                yield item

    async def _watch(self, call: Call, request: QueryRequest, guest: Principal | None) -> AsyncGenerator[bytes]:
        """Yield a query's result, and again whenever the result, the token's permissions or KnownLeader changes."""
        backend = self._local.backend
        token = request.token or ""
        while True:
            principal = self._access.principal_now(token)
            result, encoded = await self._read(call, request, "stale", guest)
            yield encoded
            has_changed = partial(self._has_changed, token, principal)
            await next_change(backend, request.name, request.params, result, WATCH_CHECK_S, has_changed)

    async def _read(
        self, call: Call, request: QueryRequest, mode: ReadMode, guest: Principal | None
    ) -> tuple[QueryResult, bytes]:
        """Run a query within the share of the calling datacenter. Return its result, also encoded."""

        async def read() -> tuple[QueryResult, bytes]:
            result = await self._access.query(request, mode, guest)
            return result, encode(RemoteResult(await as_reply(result)))

        principal = self._access.principal_now(request.token or "")
        party = Party(
            f"datacenter {call.peer.datacenter}", principal.accessor_id if principal else "", request.name[:64]
        )
        return await Work(party, is_urgent=query_spec(request.name).is_urgent).run(read())

    def _has_changed(self, token: str, principal: Principal | None) -> bool:
        return self._access.principal_now(token) is not principal


def _without_identity(call: Call, body: msgspec.Struct) -> Call:
    return Call(Peer("", REMOTE_ROLE, call.peer.datacenter), encode(body), call.deadline, call.chunks)


def _unknown_method(request: RemoteRequest) -> BadRequest:
    return BadRequest(f"{request.method[:64]!r} cannot be called from another datacenter")
