"""One server's audit log: observes its state machine, and reads its own files."""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from node.backend.protocol.audit_log_rpcs import (
    RESTORE,
    WRITE,
    Digests,
    ListAuditLog,
    Listing,
    Scan,
    ScanAuditLog,
    ServerStatus,
)
from node.config.settings import ClusterConfig, NodeConfig
from node.errors import NodeError
from node.host.log_files import LogFile
from node.jobs import ServerJob
from node.observability.audit_log.actors import Actors
from node.observability.audit_log.chain import Chain, View
from node.observability.audit_log.events import Events, numbered
from node.observability.audit_log.search import merge, search, time_of
from node.observability.audit_log.verification import check
from node.observability.audit_log.writer import SNAPSHOT, STALLED_S, Skipped, Writer
from node.observability.audit_log.writes import WriteRecords, capture, restore_record
from node.tasks import Tasks, WorkerThread
from proxy.net.jobs import record_success
from raftstate.errors import RaftError
from raftstate.model.rows.kv import AUDIT_LOG_KEY
from raftstate.state.commands import Command, KVCas
from raftstate.state.envelope import Envelope
from raftstate.state.machine import Backup
from raftstate.state.refusal import Refusal
from raftstate.state.store import Store

log = logging.getLogger("lictor.audit_log")

KEY_BYTES = 32
RETRY_S = 0.25
CHECK_S = 2.0


class AuditLog:
    """If the audit log is off, this only names the actors of writes for the servers that have it on."""

    def __init__(self, config: ClusterConfig, node: NodeConfig, store: Callable[[], Store]) -> None:
        settings = config.audit_log
        self.name = node.name
        self._store = store
        path = node.data_dir / settings.path
        if settings.path.endswith("/") or os.path.isdir(path):
            path /= "audit.json"

        def chain(file: Path, position: str) -> Chain:
            rotation = LogFile(str(file), True, settings.rotate_bytes, settings.rotate_after_s, settings.files_max)
            # The position is beside the Raft log, because its indexes mean nothing in another.
            return Chain(rotation, node.data_dir / "raft" / position, settings.path)

        self.enabled = settings.enabled
        self._writes = Writer(chain(path, "audit-log-writes"), WriteRecords().record, lambda: store().index)
        self._events = Writer(chain(path.with_suffix(f".events{path.suffix}"), "audit-log-events"), numbered)
        self._writers = (self._writes, self._events) if self.enabled else ()
        actors = Actors(store, node.name, enabled=self.enabled, has_acls=config.acl_enabled)
        self.events = Events(actors, self._events.put if self.enabled else None)
        self._searching = WorkerThread("audit-log-search")
        self._checking = WorkerThread("audit-log-check")
        self._tasks = Tasks("audit log")

    def start(self) -> None:
        """Start writing."""
        for writer in self._writers:
            self._tasks.start_job(ServerJob.AUDIT_LOG_WRITER, writer.run)

    async def stop(self) -> None:
        """Write what is queued, and close the files."""
        await self._tasks.close()
        await asyncio.gather(*(writer.close() for writer in self._writers))

    async def save(self) -> None:
        """Make the records of all applied writes durable. Raises OSError."""
        if self.enabled:
            await self._writes.save()

    async def maintain(self, is_leading: Callable[[], bool], write: Callable[[Command], Awaitable[Any]]) -> None:
        """Keep a hash key in the state, which a restore may remove, and count omitted refusals."""
        while self.enabled:
            self.events.record_omitted()
            if is_leading() and AUDIT_LOG_KEY not in self._store().kv.rows:
                try:
                    await write(KVCas(AUDIT_LOG_KEY, os.urandom(KEY_BYTES), 0))
                except (NodeError, RaftError) as error:
                    log.debug("audit log: cannot store the hash key yet: %s", error)
            record_success()
            await asyncio.sleep(CHECK_S if AUDIT_LOG_KEY in self._store().kv.rows else RETRY_S)

    def applied(self, store: Store, envelope: Envelope[Any], value: Any, refusal: Refusal | None, size: int) -> None:
        """See Observer.applied."""
        self._writes.put(capture(store, envelope, value, refusal), size)

    def replaced(self, index: int, backup: Backup | None) -> None:
        """See Observer.replaced."""
        self._writes.put(restore_record(index, backup) if backup else Skipped(SNAPSHOT, index))

    def status(self) -> ServerStatus:
        """Return this server's status."""
        gaps = filter(None, (writer.chain.position.last_gap for writer in self._writers))
        error = next(filter(None, (writer.error for writer in self._writers)), "")
        return ServerStatus(self.name, self.enabled, error, max(gaps, key=time_of, default=None))

    async def list_records(self, query: ListAuditLog) -> Listing:
        """Return this server's matching records. Raises NodeError."""
        listings = [await self._read(writer, self._searching, search, query) for writer in self._writers]
        for record in (record for listing in listings for record in listing.records):
            record.server = "" if record.type in (WRITE, RESTORE) else self.name
        return merge([*listings, Listing(servers=[self.status()])], query.limit)

    async def scan(self, request: ScanAuditLog) -> Digests:
        """Check this server's files. Raises NodeError."""
        if not self.enabled:
            return Digests(Scan(self.status()))
        writes = await self._read(self._writes, self._checking, check, frozenset(request.buckets))
        events = await self._read(self._events, self._checking, check, ())
        indexes = (writes.first_index, writes.last_index)
        problems = writes.problems + events.problems
        scan = Scan(self.status(), writes.records, events.records, *indexes, writes.gaps, problems, events.gaps)
        return Digests(scan, [(key, digest.digest()[:16]) for key, digest in writes.digests.items()])

    async def _read[T](
        self, writer: Writer, thread: WorkerThread, read: Callable[[View, Any], T], argument: Any
    ) -> T:
        try:
            view = await asyncio.wait_for(writer.view(), STALLED_S)
            return await asyncio.shield(thread.run(read, view, argument))  # it must run, to close the view
        except OSError as error:  # including the timeout
            raise NodeError(f"the audit log cannot be read: {str(error) or 'the disk is not responding'}") from None
