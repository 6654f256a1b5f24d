"""Watches on another datacenter: one stream per query and token, shared by all readers.

While the datacenter is unreachable, a watch keeps its last result and reports its age. The result was filtered
by the token's permissions, so it is discarded when this datacenter learns that they have changed. A client
agent may learn that before its server does. So each result of a server's watch names the token's version, and a
client agent that knows another version reads across the link instead.

A cluster's indexes can be compared only within one *incarnation* of it, that is, while its log only grows. A rebuild,
a recovery or a rollback of its disks starts another one, and not all of these change an ID. A result that seems older
than the stored one is therefore never just dropped: the cluster's leader is asked, and its result always counts.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager, nullcontext
from typing import Any, Protocol, cast

from msgspec.structs import replace

from node.backend.acl.tokens import WATCH_WAIT_S
from node.backend.interface import Backend, QueryResult
from node.backend.protocol import wire
from node.backend.protocol.wire import QueryReply, QueryRequest, decode, encode
from node.backend.state_reads.replies import as_result
from node.backend.state_reads.views import canonical
from node.errors import BadRequest, Busy, NodeError, NoPath, Refused
from node.multicluster.links.messages import WATCH, RemoteRequest, RemoteResult
from node.multicluster.links.token_changes import TokenChanges
from node.tasks import Tasks
from raftstate.backoff import Backoff
from raftstate.model.values.clusters import describe_cluster, peer_of

WATCHES_MAX = 16384
"""Per datacenter. Non-blocking reads may use only half of them."""
IDLE_TIMEOUT_S = 60.0
"""A watch ends after being unused for between one and two of these periods."""
UNREAD_BYTES_MAX = 256 * 1024
"""It ends sooner once this much was received and then replaced since its last use."""
BACKOFF = Backoff(0.02, 1.0)
LEADER_TIMEOUT_S = 15.0
PAUSE_S = 0.02
"""The shortest time between two results of a watch. Changes in between are sent together."""


class RemoteConnection(Protocol):
    """The part of a `ClientConnection` that remote calls use."""

    @property
    def last_read_at(self) -> float:
        """The loop time at which data last arrived."""

    async def call(self, method: str, body: bytes, timeout_s: float) -> bytes:
        """See ClientConnection.call."""

    def stream(self, method: str, body: bytes, *, resumable: bool = False) -> AsyncIterator[bytes]:
        """See ClientConnection.stream."""


Connect = Callable[[], Awaitable[RemoteConnection]]


Vouch = Callable[[str], str]
"""Returns `RemoteRequest.host_token_id` for a token's secret."""


def vouch_for_nothing(secret: str) -> str:
    """The `Vouch` of client agents, and of links to peers."""
    return ""


class Watch:
    """One query of one token, and its latest result."""

    def __init__(self, request: QueryRequest) -> None:
        self.request = request
        self.reply: QueryReply | None = None
        """The result, with the indexes for this node's readers; see `_for_readers`."""
        self._index = 0
        self._applied_index = 0
        """This and ``_index`` are the indexes with which the result was received."""
        self.token_version = b""
        """The `RemoteResult.token_version` with which the result was received."""
        self.outage = ""
        """Why the result may be out of date; empty while the stream works."""
        self.is_link_down = False
        """Whether the outage is that of the link, and not of this cluster's own servers."""
        self.failure: NodeError | None = None
        """Set once the watch has ended."""
        self.version = 0
        """Incremented by each change of `reply`, `outage` or `failure`."""
        self.readers = 0
        self.was_used = True
        self._is_result_read = True
        self._unread_bytes = 0
        self.current_at = 0.0
        """The loop time at which the result was last known to be current."""
        self._decoded: QueryResult | None = None
        self._changed = asyncio.Event()

    def is_ahead_of(self, new: QueryReply) -> bool:
        """Whether a result comes from a server that lags, or else from another incarnation of the cluster."""
        return self.reply is not None and new.index < self._index and new.applied_index < self._applied_index

    def _for_readers(self, new: QueryReply) -> QueryReply:
        """Return a result that ends the blocking queries on the stored one, if it is from another incarnation.

        A lower index ends them only if the applied index has not gone back too (`QueryResult.ends_wait`). The same
        index never does, so another value gets the next one.
        """
        if (old := self.reply) is None:
            return new
        index = new.index
        if index in (self._index, old.index):
            index = old.index + (new.value != old.value)
        return replace(new, index=index, applied_index=max(new.applied_index, old.applied_index, old.index))

    def store(self, item: RemoteResult, *, is_confirmed: bool = False) -> None:
        """Store an item. If it seems older, keep the value, unless ``is_confirmed`` by the cluster's leader."""
        old = self.reply
        new = item.reply
        if old is not None and not (self.readers or self._is_result_read):
            self._unread_bytes += len(old.value)
        self._is_result_read = False
        if old is not None and self.is_ahead_of(new) and not is_confirmed:
            self.reply = replace(old, known_leader=False)
        else:
            self.reply = self._for_readers(new)
            self._decoded = None
            self._index = new.index
            self._applied_index = new.applied_index
            self.token_version = item.token_version
        self.current_at = asyncio.get_running_loop().time() - new.last_contact_ms / 1000
        self.outage = item.outage
        self.is_link_down = bool(item.outage)
        self.wake()

    def touch(self) -> None:
        """Record a use."""
        self.was_used = True
        self._is_result_read = True
        self._unread_bytes = 0

    @property
    def is_wasteful(self) -> bool:
        """Whether the stream has carried many results that nobody has read."""
        return not self.readers and self._unread_bytes > UNREAD_BYTES_MAX

    def discard(self) -> None:
        """Drop the result. Readers wait for the next one."""
        self.reply = None
        self._decoded = None
        self.token_version = b""
        self.outage = ""
        self.was_used = True

    def wake(self) -> None:
        """Wake all readers."""
        self.version += 1
        changed = self._changed
        self._changed = asyncio.Event()
        changed.set()

    def latest(self, outage: str = "") -> RemoteResult:
        """Return the result; during an outage or while the datacenter has no leader, with its growing age."""
        assert self.reply is not None
        if not (outage := outage or self.outage) and self.reply.known_leader:
            return RemoteResult(self.reply)
        age_ms = max(1, int((asyncio.get_running_loop().time() - self.current_at) * 1000))
        return RemoteResult(replace(self.reply, known_leader=False, last_contact_ms=age_ms), outage)

    def result(self) -> QueryResult:
        """Return `latest` as a query result. Its value is decoded once for all readers."""
        reply = self.latest().reply
        if self._decoded is None:
            self._decoded = as_result(reply, "stale", self.request.name)
        return QueryResult(
            reply.index, reply.known_leader, reply.last_contact_ms, self._decoded.raw, "stale", reply.applied_index,
            reply.filtered,
        )  # fmt: skip

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Keep the watch from expiring."""
        self.readers += 1
        try:
            yield
        finally:
            self.readers -= 1
            self.touch()

    async def changed(self, version: int) -> None:
        """Return once the watch has a result and is past ``version``. Raises the error that ended it."""
        with self.reading():
            while self.failure is None and (self.reply is None or self.version == version):
                await self._changed.wait()
        if self.failure is not None:
            raise self.failure.with_traceback(None)


class Watches:
    """All watches on one datacenter."""

    def __init__(
        self, datacenter: str, connect: Connect, home: Backend, tasks: Tasks, vouch: Vouch = vouch_for_nothing
    ) -> None:
        self._datacenter = datacenter
        self._connect = connect
        self._vouch = vouch
        self._tasks = tasks
        self._token_changes = TokenChanges(datacenter, home, tasks)
        self._watches: dict[tuple[str, str], Watch] = {}

    def __len__(self) -> int:
        return len(self._watches)

    def __iter__(self) -> Iterator[Watch]:
        return iter(self._watches.values())

    @property
    def has_spare_capacity(self) -> bool:
        """Whether a read that does not block may start a watch."""
        return len(self._watches) < WATCHES_MAX // 2

    def find(self, request: QueryRequest) -> Watch | None:
        """Return the watch of a query if there is one, and count that as a use."""
        watch = self._watches.get(_key(request))
        if watch is not None:
            watch.touch()
        return watch

    def get(self, request: QueryRequest) -> Watch:
        """Return the watch of a query, starting it if necessary. Raises Busy."""
        if (watch := self.find(request)) is not None:
            return watch
        if len(self._watches) >= WATCHES_MAX:
            cluster = describe_cluster(self._datacenter)
            raise Busy(f"{WATCHES_MAX} distinct queries are already watching {cluster}: try again later")
        watch = Watch(QueryRequest(request.name, request.params, "stale", token=request.token))
        self._watches[_key(request)] = watch
        self._tasks.spawn(self._run(watch))
        return watch

    def token_version(self, watch: Watch) -> bytes:
        """Return the version of a watch's token that this node knows. The watch has no result for an older one."""
        return self._token_changes.version(watch.request.token or "")

    async def _run(self, watch: Watch) -> None:
        """Follow the query until it is idle or fails."""
        loop = asyncio.get_running_loop()
        following = loop.create_task(self._follow(watch))

        def restart_if_outdated(previous: bytes, version: bytes) -> None:
            nonlocal following
            if not _differ(previous or watch.token_version, version):
                return
            following.cancel()
            watch.discard()
            following = loop.create_task(self._follow(watch))

        try:
            is_peer = bool(peer_of(self._datacenter))  # a peer's results do not depend on a token
            token = watch.request.token or ""
            with nullcontext() if is_peer else self._token_changes.listen(token, restart_if_outdated):
                while (watch.was_used or watch.readers) and not following.done():
                    watch.was_used = False
                    await asyncio.wait({following}, timeout=IDLE_TIMEOUT_S)
                    if following.done() and following.result() is None and not watch.is_wasteful:
                        following = loop.create_task(self._follow(watch))  # a reader has just arrived
            if following.done():
                watch.failure = following.result()
        finally:
            following.cancel()
            del self._watches[_key(watch.request)]
            watch.failure = watch.failure or NodeError(f"the watch on {describe_cluster(self._datacenter)} has ended")
            watch.wake()

    async def _follow(self, watch: Watch) -> NodeError | None:
        """Keep the result current, across reconnects. Return the error that ends the watch, or None if unread."""
        body = self._wrap(WATCH, watch.request)
        failures = 0
        while True:
            connection = None
            received = False
            try:
                connection = await self._connect()
                stream = connection.stream(wire.REMOTE_STREAM, body, resumable=True)
                async with aclosing(cast(Any, stream)) as items:
                    async for item in items:
                        await self._store(watch, decode(item, RemoteResult), connection)
                        failures = 0
                        received = True
                        if watch.is_wasteful:
                            return None
            except (BadRequest, Refused) as error:
                return error
            except NodeError as error:
                if isinstance(error, NoPath) and (watch.reply is None or error.reason == NoPath.UNKNOWN):
                    return error
                if received and connection is not None:
                    if watch.latest().reply.known_leader:
                        watch.current_at = connection.last_read_at
                elif watch.reply is None:
                    if failures >= (1 if connection is None else 3):  # a link that broke reports NoPath next
                        return error
                elif not watch.outage or (isinstance(error, NoPath) and not watch.is_link_down):
                    # The first attempt to resume has failed too.
                    watch.outage = str(error)
                    watch.is_link_down = isinstance(error, NoPath)
                    watch.wake()
            failures += 1
            await asyncio.sleep(BACKOFF.delay_s(failures))

    def _wrap(self, method: str, query: QueryRequest) -> bytes:
        token_id = self._vouch(query.token or "")
        return encode(RemoteRequest(self._datacenter, method, encode(query), host_token_id=token_id))

    async def _store(self, watch: Watch, item: RemoteResult, connection: RemoteConnection) -> None:
        """Store an item of the stream, or a new result if the item may be outdated. Raises NodeError."""
        if _differ(item.token_version, self.token_version(watch)):
            item = await self._fetch(watch.request, connection)
        needs_leader = item.reply.known_leader and watch.is_ahead_of(item.reply)
        if needs_leader:
            item = await self._fetch(replace(watch.request, mode="default"), connection)
        watch.store(item, is_confirmed=needs_leader)

    async def _fetch(self, query: QueryRequest, connection: RemoteConnection) -> RemoteResult:
        """Return a result from the other cluster itself, and never from a server's watch. Raises NodeError."""
        request = self._wrap(wire.QUERY, query)
        item = decode(await connection.call(wire.REMOTE, request, LEADER_TIMEOUT_S), RemoteResult)
        if item.outage:
            raise NoPath(item.outage)
        return item


def _differ(version: bytes, other: bytes) -> bool:
    """Whether two versions of a token are both known, and not the same."""
    return bool(version and other) and version != other


def _key(request: QueryRequest) -> tuple[str, str]:
    return canonical(request.name, request.params), request.token or ""


async def next_change(
    backend: Backend,
    name: str,
    params: Mapping[str, Any],
    result: QueryResult | QueryReply,
    check_s: float,
    is_outdated: Callable[[], bool] = lambda: False,
) -> None:
    """The serving end of a watch: return when the query that gave ``result`` must be read again.

    Its rows are watched. Every ``check_s``, this server's contact with the leader and ``is_outdated`` are checked.
    """
    await asyncio.sleep(PAUSE_S)
    change = asyncio.ensure_future(backend.wait_for_change(name, params, result.index, WATCH_WAIT_S))
    try:
        while not (await asyncio.wait({change}, timeout=check_s))[0]:
            if backend.contact().known_leader != result.known_leader or is_outdated():
                return
        change.result()
    finally:
        change.cancel()
