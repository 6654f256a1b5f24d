"""The backend of another datacenter, as `Backend.at` returns it on servers and on client agents.

Every call is wrapped in a `RemoteRequest`. A server sends it over its link, and a client agent sends it to its
server, which relays it. It carries the current `caller_token`, which the other datacenter checks.
"""

import asyncio
import random
import uuid
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, aclosing, suppress
from typing import Any, Protocol, override
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from node.backend.acl.queries import query_spec
from node.backend.acl.tokens import caller_token
from node.backend.interface import (
    APPLY_TIMEOUT_S,
    QUERY_TIMEOUT_S,
    WAIT_S_MAX,
    Applied,
    Backend,
    Contact,
    QueryResult,
    ReadMode,
    ViewEvent,
)
from node.backend.protocol import wire
from node.backend.protocol.callers import current_caller, without_token
from node.backend.protocol.declarations import SLOW_S, Retry, spec_of, with_request_id
from node.backend.protocol.wire import (
    ApplyReply,
    ApplyRequest,
    OperatorRequest,
    QueryRequest,
    RestoreRequest,
    SaveRequest,
    decode,
    encode,
)
from node.backend.rpc import transfer
from node.backend.rpc.client import ClientConnection
from node.backend.state_reads.replies import as_applied, as_result
from node.backend.state_reads.views import Rows, difference, rows_of
from node.errors import (
    BadRequest,
    NodeError,
    NoPath,
    Refused,
    Stopped,
    TimedOut,
    UnknownMethod,
    UnknownOutcome,
    Unreachable,
)
from node.multicluster.links.messages import RemoteRequest, RemoteResult, hops
from node.multicluster.links.watches import RemoteConnection, Vouch, Watches, vouch_for_nothing
from node.tasks import Tasks
from raftstate.model.rows.peering import peer_name_problem
from raftstate.model.values.clusters import cluster_of, is_link_name, peer_of
lazy from raftstate.state.commands import Command

TRANSIT_S = 2.0
"""Added to the other datacenter's own timeout for a read, so that its error arrives before the call times out."""
READ_TIMEOUT_S = QUERY_TIMEOUT_S + TRANSIT_S
CONNECT_TIMEOUT_S = 3.0
RETRY_S = 0.1


class Route(Protocol):
    """The first hop of a remote call: a link on a server, and the connection to a server on a client agent."""

    relay_s: float
    """Added to the timeout of a call that a server relays. That server enforces the timeout itself, because only
    it knows how long the transfer takes."""

    async def connection(self, datacenter: str, timeout_s: float) -> RemoteConnection:
        """Return the connection for calls to a datacenter, or to ``peer:NAME``.

        Raises NoPath, or Unreachable if a client agent has no server.
        """

    def bulk_connection(self, datacenter: str) -> AbstractAsyncContextManager[ClientConnection]:
        """Like `connection`, for a snapshot, which must not delay other calls."""


class RemoteBackends:
    """A node's backends for other datacenters. A backend is dropped once it has no references or watches."""

    def __init__(self, route: Route, home: Callable[[str], Backend], vouch: Vouch = vouch_for_nothing) -> None:
        """``home``: this node's own `Backend.at` method."""
        self._route = route
        self._home = home
        self._vouch = vouch
        self._tasks = Tasks("remote watches")
        self._backends: WeakValueDictionary[str, RemoteBackend] = WeakValueDictionary()
        self._peers: WeakValueDictionary[str, PeerBackend] = WeakValueDictionary()

    def get(self, datacenter: str) -> RemoteBackend:
        """Return the backend of a datacenter, which need not exist."""
        name = datacenter.lower()
        backend = self._backends.get(name)
        if backend is None:
            backend = RemoteBackend(name, self._route, self._home, self._tasks, self._vouch)
            self._backends[name] = backend
        return backend

    def peer(self, name: str) -> PeerBackend:
        """Return the backend of a peer, which need not exist."""
        cluster = cluster_of(peer=name or "?")
        backend = self._peers.get(cluster)
        if backend is None:
            backend = PeerBackend(cluster, self._route, self._home, self._tasks)
            self._peers[cluster] = backend
        return backend

    def of(self, cluster: str) -> RemoteBackend:
        """Return the backend of a datacenter or of ``peer:NAME``."""
        return self.peer(peer) if (peer := peer_of(cluster)) else self.get(cluster)

    async def close(self) -> None:
        """End all watches."""
        await self._tasks.close()


class RemoteBackend:
    """`Backend` for one other datacenter. Its indexes are that datacenter's."""

    def __init__(
        self,
        datacenter: str,
        route: Route,
        home: Callable[[str], Backend],
        tasks: Tasks,
        vouch: Vouch = vouch_for_nothing,
    ) -> None:
        self.datacenter = datacenter
        self._vouch = vouch
        self._route = route
        self._home = home
        self.watches = Watches(datacenter, self._connect, home(""), tasks, vouch)

    def at(self, datacenter: str) -> Backend:
        """See Backend.at."""
        return self._home(datacenter) if datacenter else self

    def peer(self, name: str) -> Backend:
        """See Backend.peer. The peers of another datacenter cannot be read."""
        raise BadRequest(f"the peers of datacenter {self.datacenter} can only be read through one of its own agents")

    def _request(self, name: str, params: Mapping[str, Any] | None, mode: ReadMode = "stale") -> QueryRequest:
        return QueryRequest(name, dict(params or {}), mode, token=caller_token.get())

    async def _connect(self, timeout_s: float = CONNECT_TIMEOUT_S) -> RemoteConnection:
        if not is_link_name(self.datacenter):
            raise NoPath.unknown(self.datacenter.replace(":", " "))  # it must not pass for a peer
        return await self._route.connection(self.datacenter, timeout_s)

    def _wrap(self, method: str, request: msgspec.Struct, timeout_s: float = 0.0) -> bytes:
        caller = None if method == wire.QUERY else without_token(current_caller())
        token_id = self._vouch(request.token or "") if isinstance(request, QueryRequest) else ""
        return encode(
            RemoteRequest(self.datacenter, method, encode(request), hops.get(), timeout_s, caller, token_id)
        )

    async def _call(
        self, method: str, request: msgspec.Struct, timeout_s: float, *, write: bool = False, once: bool = False
    ) -> bytes:
        """Make a call, and repeat it if its connection breaks, unless ``once`` is set.

        A ``write`` that fails after it may have been received raises UnknownOutcome.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        maybe_received = False
        while True:
            was_sent = False
            try:
                connection = await self._connect(deadline - loop.time())
                was_sent = True
                remaining_s = max(deadline - loop.time(), RETRY_S)
                body = self._wrap(method, request, remaining_s)
                return await connection.call(wire.REMOTE, body, remaining_s + self._route.relay_s)
            except UnknownMethod:
                raise NoPath.unknown(self.datacenter, "the servers run a release without federation") from None
            except (Unreachable, Stopped, TimedOut, UnknownOutcome) as error:
                maybe_received = maybe_received or was_sent
                if not (once and maybe_received) and deadline - loop.time() > 2 * RETRY_S:
                    await asyncio.sleep(RETRY_S * random.uniform(0.2, 1.0))
                    continue
                if write and maybe_received:
                    raise self._unknown_outcome(error) from None
                no_path = NoPath.unreachable if was_sent else NoPath.without_servers
                raise no_path(self.datacenter, str(error)) from None
            except BadRequest, Refused:
                raise
            except NodeError as error:
                if write and maybe_received:
                    raise self._unknown_outcome(error) from None
                raise

    def _unknown_outcome(self, cause: NodeError) -> UnknownOutcome:
        detail = "" if isinstance(cause, UnknownOutcome) else f" ({cause})"
        return UnknownOutcome(f"datacenter {self.datacenter}: {UnknownOutcome.text}{detail}")

    # -- writes ----------------------------------------------------------------------------------------------------

    async def apply(
        self, command: Command, *, request_id: str | None = None, timeout_s: float = APPLY_TIMEOUT_S
    ) -> Applied:
        """See Backend.apply. Raises NoPath only if the write was certainly not applied."""
        raw = wire.encode_command(command)
        request = ApplyRequest(request_id or uuid.uuid4().hex, raw, token=caller_token.get())
        return as_applied(decode(await self._call(wire.APPLY, request, timeout_s, write=True), ApplyReply))

    async def apply_if_permitted(self, command: Command, rules: bytes, request_id: str | None) -> None:
        """See Backend.apply_if_permitted. Another datacenter authorizes every write with the token alone."""

    async def operator(self, rpc_name: str, params: Mapping[str, Any] | None = None) -> Any:
        """See Backend.operator."""
        request = OperatorRequest(rpc_name, with_request_id(rpc_name, params or {}), token=caller_token.get())
        retry = spec_of(rpc_name, request.params).retry
        response = await self._call(
            wire.OPERATOR, request, SLOW_S, write=retry is not Retry.SAFE, once=retry is Retry.ONCE
        )
        return msgspec.msgpack.decode(response)

    async def sign_leaf(
        self, csr_pem: str, *, service: str, instance: str = "", api_names: tuple[str, ...] = ()
    ) -> str:
        """See Backend.sign_leaf. Always raises Refused."""
        raise Refused(f"datacenter {self.datacenter} signs certificates only for its own nodes", http_status=403)

    async def snapshot_save(self, *, stale: bool = False) -> AsyncIterator[bytes]:
        """See Backend.snapshot_save."""
        body = self._wrap(wire.SNAPSHOT_SAVE, SaveRequest(caller_token.get(), stale=stale))
        async with (
            self._route.bulk_connection(self.datacenter) as connection,
            aclosing(transfer.download(connection, wire.REMOTE_STREAM, body)) as chunks,
        ):
            async for chunk in chunks:
                yield chunk

    async def snapshot_restore(self, chunks: AsyncIterator[bytes], *, foreign: bool = False) -> str:
        """See Backend.snapshot_restore."""
        body = self._wrap(wire.SNAPSHOT_RESTORE, RestoreRequest(foreign, caller_token.get()))
        async with self._route.bulk_connection(self.datacenter) as connection:
            return wire.running_original(await transfer.upload(connection, wire.REMOTE, body, chunks))

    # -- reads -----------------------------------------------------------------------------------------------------

    async def query(
        self,
        name: str,
        params: Mapping[str, Any] | None = None,
        *,
        mode: ReadMode = "default",
        min_index: int = 0,
        wait_s: float = 0.0,
    ) -> QueryResult:
        """See Backend.query. Stale and blocking reads are served from a shared watch; others cross the link."""
        request = self._request(name, params, mode)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + min(wait_s, WAIT_S_MAX)
        while True:
            result = await self._read(request, blocking=min_index > 0)
            remaining_s = deadline - loop.time()
            if min_index <= 0 or remaining_s <= 0 or result.ends_wait(min_index):
                return result
            await self.wait_for_change(name, request.params, min_index, remaining_s)

    async def _read(self, request: QueryRequest, *, blocking: bool) -> QueryResult:
        mode = wire.read_mode(request.mode)
        if (blocking and mode != "consistent") or (mode == "stale" and self._can_watch(request)):
            watch = self.watches.get(request)
            await watch.changed(0)
            return watch.result() if watch.outage else replace(watch.result(), consistency=mode)
        fetched = await self.fetch(request)
        return as_result(fetched.reply, "stale" if fetched.outage else mode, request.name)

    def _can_watch(self, request: QueryRequest) -> bool:
        return self.watches.has_spare_capacity or self.watches.find(request) is not None

    async def fetch(self, request: QueryRequest) -> RemoteResult:
        """Run a query in the datacenter. During an outage, fall back to its watch unless it must be consistent."""
        try:
            return decode(await self._call(wire.QUERY, request, READ_TIMEOUT_S), RemoteResult)
        except NoPath as error:
            watch = self.watches.find(request)
            if watch is None or watch.reply is None or request.mode == "consistent" or error.reason == NoPath.UNKNOWN:
                raise
            return watch.latest(str(error))

    async def wait_for_change(self, name: str, params: Mapping[str, Any], min_index: int, wait_s: float) -> None:
        """See Backend.wait_for_change. It also returns when an outage begins or ends."""
        watch = self.watches.get(self._request(name, params))
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await watch.changed(0)
                if not watch.result().ends_wait(min_index):
                    await watch.changed(watch.version)

    def query_now(self, name: str, params: Mapping[str, Any]) -> QueryResult | None:
        """See Backend.query_now."""
        watch = self.watches.find(self._request(name, params))
        return None if watch is None or watch.reply is None else watch.result()

    def contact(self) -> Contact:
        """See Backend.contact. It reflects the watches, which are the only state that this node holds."""
        reply = next((watch.latest().reply for watch in self.watches if watch.reply is not None), None)
        return Contact(True, 0) if reply is None else Contact(reply.known_leader, reply.last_contact_ms)

    async def subscribe(self, name: str, params: Mapping[str, Any] | None = None) -> AsyncIterator[ViewEvent]:
        """See Backend.subscribe. Raises NoPath if the first rows cannot be read, or the datacenter is removed."""
        spec = query_spec(name)
        if spec.row_key is not None and spec.result is object:
            raise BadRequest(f"{name} cannot be subscribed to in another datacenter: use a blocking query")
        watch = self.watches.get(self._request(name, params))
        rows: Rows | None = None
        version = 0
        is_down = False
        has_leader = True
        with watch.reading():
            while True:
                await watch.changed(version)
                version = watch.version
                result = watch.result()
                before = rows
                rows = rows_of(name, result.raw)
                link_before = is_down, has_leader
                is_down = watch.is_link_down and spec.follows_link
                has_leader = result.known_leader or not spec.follows_link
                if before is None:
                    yield ViewEvent(result.index, True, rows, is_link_down=is_down, has_leader=has_leader)
                elif any(changes := difference(before, rows)) or (is_down, has_leader) != link_before:
                    yield ViewEvent(result.index, False, *changes, is_link_down=is_down, has_leader=has_leader)


class PeerBackend(RemoteBackend):
    """`Backend` for a peer. Queries carry no token, so all callers share its watches. The route rejects writes."""

    @override
    def _request(self, name: str, params: Mapping[str, Any] | None, mode: ReadMode = "stale") -> QueryRequest:
        return QueryRequest(name, dict(params or {}), mode)

    @override
    async def _connect(self, timeout_s: float = CONNECT_TIMEOUT_S) -> RemoteConnection:
        if peer_name_problem(peer_of(self.datacenter)):
            raise NoPath.unknown(self.datacenter)
        return await self._route.connection(self.datacenter, timeout_s)
