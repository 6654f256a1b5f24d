"""The record of the last backup, and what else ``lictor status`` and the metrics need to know about recovery."""

import base64
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import msgspec

from node.backend.interface import Applied
from node.backend.protocol.action_rpcs import ActionKind
from node.backend.protocol.key_rpcs import (
    BackupRecord,
    FailedUpload,
    GetProtection,
    ProtectionStatus,
    RecordBackup,
    RecordFailedUpload,
)
from node.errors import NodeError
from node.server.backend.actions import Actions
from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.model.wire import from_json_or
from raftstate.state.cluster_keys import key_state
from raftstate.state.commands import Command, KVSet
from raftstate.state.store import Store

log = logging.getLogger("lictor.server")

KEY = INTERNAL_PREFIX + "last-backup"
FAILURE_KEY = INTERNAL_PREFIX + "last-failed-upload"


class Backups:
    """Handles the RPCs ``backup.record``, ``backup.record_failure`` and ``keys.protection``."""

    def __init__(
        self,
        store: Callable[[], Store],
        apply: Callable[[Command], Awaitable[Applied]],
        actions: Actions,
        *,
        uses_encrypt: bool,
        is_key_derived: Callable[[], bool],
    ) -> None:
        self._is_key_derived = is_key_derived
        self._store = store
        self._apply = apply
        self._actions = actions
        self._uses_encrypt = uses_encrypt

    async def record(self, request: RecordBackup) -> None:
        """Store the time of a backup."""
        record = BackupRecord(Time=time.time(), IntervalSeconds=request.interval_s, Encrypted=request.encrypted)
        (await self._apply(KVSet(KEY, msgspec.json.encode(record)))).unwrap()
        if request.removed or request.foreign:
            text = f"the backup job on {request.node} deleted {request.removed} of this cluster's old backups"
            if request.foreign:
                text += f", and kept {request.foreign} that may be from another cluster"
            await self._actions.record(ActionKind.PRUNE_BACKUPS, text, request.node)

    async def record_failure(self, request: RecordFailedUpload) -> None:
        """Store the time and node of a failed upload."""
        record = FailedUpload(Time=time.time(), Node=request.node)
        (await self._apply(KVSet(FAILURE_KEY, msgspec.json.encode(record)))).unwrap()

    @asynccontextmanager
    async def preserved(self) -> AsyncIterator[None]:
        """Keep the records across a restore. The snapshot's are older, and would make a backup seem overdue."""
        before = self._records()
        yield
        after = self._records()
        try:
            for key, value in before.items():
                if after.get(key) != value:
                    (await self._apply(KVSet(key, value))).unwrap()
        except NodeError as error:
            log.warning("backup: until the next backup, status shows the last one before the snapshot: %s", error)

    def _records(self) -> dict[str, bytes]:
        rows = {key: self._store().kv.rows.get(key) for key in (KEY, FAILURE_KEY)}
        return {key: row.value for key, row in rows.items() if row is not None and row.value}

    async def status(self, request: GetProtection) -> ProtectionStatus:
        """Read this server's state."""
        state = key_state(self._store())
        return {
            "RecoveryKey": base64.b64encode(state.recovery_key).decode(),
            "LastBackup": self._read(KEY, BackupRecord),
            "FailedUpload": self._read(FAILURE_KEY, FailedUpload),
            "UsesEncrypt": self._uses_encrypt,
            "SecureStep": state.secure_step,
            "KeyFromEncrypt": self._is_key_derived(),
        }

    def _read[T](self, key: str, kind: type[T]) -> T | None:
        row = self._store().kv.rows.get(key)
        return from_json_or(row.value if row else None, kind, None)
