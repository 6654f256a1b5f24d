"""The secondary's side of replication: its leader keeps the global objects equal to the primary's."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from node.backend.protocol.wire import ApplyReply, decode, encode
from node.backend.rpc.client import ClientConnection
from node.errors import BadRequest, Busy, NodeError, NoPath, Refused
from node.multicluster.replication import diff, roles
from node.multicluster.replication.fetch import Update, fetch
from node.multicluster.replication.links import Links
from node.multicluster.replication.local import LocalDatacenter
from node.multicluster.replication.messages import CHANGES, ChangesRequest, Page
from node.multicluster.replication.progress import POLL_WAIT_S, Progress, timestamp
from node.multicluster.replication.sealing import Sealing
from proxy.net.jobs import rounds
from raftstate.errors import RaftError
from raftstate.model.rows.replication import ObjectChange, ObjectKey, ReplicationState
from raftstate.state import global_objects
from raftstate.state.commands import Command, ReplicateObjects, SetReplicationState
from raftstate.state.replication_tables import DiscardedChanges

log = logging.getLogger("lictor.replication")

CALL_TIMEOUT_S = 5.0
SYNC_TIMEOUT_S = 60.0
"""The timeout of a call for which the primary may have to read all of its objects."""
HANDOVER_S = 10.0
"""How long a new primary may take to complete its promotion before that counts as an error."""
RETRY_S = 0.25
REJECTED_RETRY_S = 5.0
"""The longer pause after a full sync is rejected, which only an operator can resolve."""
BATCH_BYTES_MAX = 128 * 1024
_KEYS_PER_YIELD = 2000


class _StateChanged(Exception):
    """The replication state is no longer the one that this attempt started with."""


class Replicator:
    """Replicates from one primary, while this server is the leader and its store is not replaced."""

    def __init__(
        self,
        local: LocalDatacenter,
        links: Links,
        sealing: Sealing,
        write: Callable[[Command], Awaitable[ApplyReply]],
        *,
        command_bytes_max: int,
        replace: bool = False,
    ) -> None:
        """``write`` applies a command only while this server is the leader.

        ``replace``: whether the first attempt may overwrite global objects that were written in this datacenter.
        """
        self._local = local
        self._links = links
        self._sealing = sealing
        self._write = write
        self._batch_bytes_max = min(BATCH_BYTES_MAX, command_bytes_max // 2)
        self._replace = replace
        self._has_read_all = False
        self._synced_on: ClientConnection | None = None
        """The connection of the last success. The primary's indexes are trusted only on that one: between two
        connections, its disks may have been rolled back, so that the same index stands for other changes."""
        self._has_succeeded = asyncio.Event()
        self._is_awaiting_promotion = False
        self._started_at = time.monotonic()
        self.progress = Progress()

    async def run(self) -> None:
        """Replicate until cancelled."""
        for _ in rounds():
            pause_s = 0.0
            try:
                await self._attempt()
            except _StateChanged:
                continue
            except (NodeError, RaftError) as error:
                self._record_error(error)
                pause_s = REJECTED_RETRY_S if isinstance(error, Refused) and self._has_read_all else RETRY_S
            self._replace = False
            self.progress.attempted.set()
            await asyncio.sleep(pause_s)

    async def catch_up(self) -> None:
        """Wait until `run` has stored the changes that the primary has now. Raises NodeError."""
        page = await self._missing_changes()
        target = page.index
        while page.changes or page.digests:
            await self._has_succeeded.wait()
            if self.progress.index >= target:
                return
            page = await self._missing_changes()  # the primary's index also counts its other writes

    async def _missing_changes(self) -> Page:
        if self._synced_on is None:
            raise Busy("replication has not started")
        self._has_succeeded.clear()
        request = self._request(self._local.state, self.progress.index)
        return decode(await self._synced_on.call(CHANGES, encode(request), CALL_TIMEOUT_S), Page)

    def _request(self, state: ReplicationState, since: int, wait_s: float = 0.0) -> ChangesRequest:
        local = self._local
        return ChangesRequest(
            local.acl_enabled, local.token(), state.source_cluster, since, wait_s=wait_s, epoch=state.primary.epoch
        )

    async def _attempt(self) -> None:
        local = self._local
        progress = self.progress
        self._has_read_all = False
        await local.catch_up()
        state = local.state
        if not state.is_secondary:
            return
        source = state.primary.datacenter
        connection = await self._links.connect(source)
        update, read_at = await self._fetch(connection, state)
        self._has_read_all = update.buckets is not None
        is_newer = roles.supersedes(update.primary, state.primary)
        is_handover = is_newer and update.primary.datacenter == local.name
        if is_newer and not is_handover:  # the source has stepped down, so there is nobody else to follow
            following = roles.following(state, update.primary, timestamp())
            await self._apply(SetReplicationState(following, state.modify_index))
            return
        self._is_awaiting_promotion = roles.supersedes(state.primary, update.primary)
        if self._is_awaiting_promotion:
            if time.monotonic() < self._started_at + HANDOVER_S:
                await asyncio.sleep(RETRY_S)
                return
            raise _not_promoted_error(state)
        if update.primary.datacenter != source and not is_handover:
            raise Refused(f"{source} is not a primary: it replicates from {update.primary.datacenter}")
        changes = await self._differences(update)
        if roles.is_new_source(state, update.cluster):
            state = await self._start(state, update, changes)
        if update.objects or self._has_read_all:
            await self._store(state, changes, update.index, read_at)
        if progress.is_failing or not progress.last_success:
            log.info("replication: up to date with the primary datacenter %s", source)
        progress.index = update.index
        self._synced_on = connection
        progress.last_success = read_at
        progress.succeeded_at = asyncio.get_running_loop().time()
        self._has_succeeded.set()
        progress.is_failing = False
        progress.conflicts = []
        if is_handover:
            promoted = roles.promoted(local.state, update.primary, update.index)
            await self._apply(SetReplicationState(promoted, local.state.modify_index))

    async def _fetch(self, connection: ClientConnection, state: ReplicationState) -> tuple[Update, str]:
        """Return the primary's changes, and a time up to which they are complete."""
        local = self._local
        since = self.progress.index if connection is self._synced_on and not state.is_switching else 0
        wait_s = POLL_WAIT_S if since and not self.progress.is_failing else 0.0
        self.progress.is_recovering = self.progress.is_link_down
        read_at = ""

        async def get_page(request: ChangesRequest) -> Page:
            nonlocal read_at
            sent_at = time.monotonic()
            timeout_s = request.wait_s + CALL_TIMEOUT_S if request.wait_s else SYNC_TIMEOUT_S
            page = decode(await connection.call(CHANGES, encode(request), timeout_s), Page)
            self.progress.is_recovering |= self._is_awaiting_promotion and page.index > 0
            read_at = timestamp(max(0.0, time.monotonic() - sent_at - page.waited_s))
            return page

        request = self._request(state, since, wait_s)
        own_digests = partial(diff.digests, local.store, self._sealing.unseal)
        return await fetch(get_page, request, self._decode_row, own_digests), read_at

    def _decode_row(self, change: ObjectChange) -> Any:
        table = global_objects.TABLES.get(change.key[0]) if len(change.key) > 1 else None
        if table is None:
            raise BadRequest(
                f"the primary has a global object of an unknown type, {change.key!r}: upgrade this datacenter"
            )
        return self._sealing.seal(decode(change.row, table.row_type)) if change.row else None

    async def _differences(self, update: Update) -> dict[ObjectKey, Any]:
        store = self._local.store
        keys = list(update.objects)
        if update.buckets:
            own_keys = (key for key in global_objects.global_keys(store) if key not in update.objects)
            keys += [key for key in own_keys if diff.bucket_of(key) in update.buckets]
        changes: dict[ObjectKey, Any] = {}
        for start in range(0, len(keys), _KEYS_PER_YIELD):
            if start:
                await asyncio.sleep(0)
            changes |= diff.differences(store, update.objects, keys[start : start + _KEYS_PER_YIELD])
        return changes

    async def _start(self, state: ReplicationState, update: Update, changes: diff.Objects) -> ReplicationState:
        """Start replicating from a cluster for the first time. Raises Refused if that would lose objects."""
        local = self._local
        self.progress.conflicts = []
        if not (state.is_switching or self._replace):
            self.progress.conflicts += diff.conflicts(local.store, changes)
            if state.source_cluster:  # the new source may have lost deletions that the previous one had sent
                self.progress.conflicts += diff.undeletions(local.store, changes)
        if count := len(self.progress.conflicts):
            raise Refused(
                f"this datacenter has {count} global object(s) that differ from those of the primary datacenter "
                f"{state.primary.datacenter}. For the list and your options, run `lictor operator federation status`",
                http_status=409,
            )
        self.progress.index = 0
        started = roles.starting(state, update.primary, update.cluster, local.cluster_id, local.store.index)
        await self._apply(SetReplicationState(started, state.modify_index))
        return local.state

    async def _store(self, state: ReplicationState, changes: diff.Objects, source_index: int, read_at: str) -> None:
        discarded = self._local.store.of(DiscardedChanges).rows
        discarded_before = len(discarded)
        batches = diff.batches(changes, self._batch_bytes_max)
        batch = next(batches, ())
        for following in batches:
            await self._apply(ReplicateObjects(batch, state.modify_index))
            batch = following
        await self._apply(ReplicateObjects(batch, state.modify_index, source_index, read_at))
        if len(discarded) > discarded_before:
            log.warning(
                "replication: %d change(s) that this datacenter had accepted were overwritten by data from %s; "
                "run `lictor operator federation discarded` to see them",
                len(discarded) - discarded_before,
                state.primary.datacenter,
            )

    async def _apply(self, command: Command) -> None:
        reply = await self._write(command)
        if reply.refusal is not None:
            raise Refused(reply.refusal[1], http_status=409)
        if not reply.value:
            raise _StateChanged

    def _record_error(self, error: Exception) -> None:
        progress = self.progress
        message = str(error)
        is_link_down = isinstance(error, NoPath)  # its message names whichever server failed last
        is_repeated = message == progress.error_message or (is_link_down and progress.is_link_down)
        progress.is_link_down = is_link_down
        progress.is_recovering = False
        if not (progress.is_failing and is_repeated):
            log.warning("replication: cannot replicate from %s: %s", self._local.state.primary.datacenter, message)
        progress.last_error = timestamp()
        progress.error_message = message
        progress.is_failing = True


def _not_promoted_error(state: ReplicationState) -> Busy:
    source = state.primary.datacenter
    if state.is_switching or not state.source_cluster:
        return Busy(f"{source} has not completed its promotion; if this persists, run the promotion there again")
    return Busy(
        f"{source} no longer acts as the primary, probably because it was rebuilt from data that is older than its "
        "promotion; if this persists, promote the secondary that has the newest copy"
    )
