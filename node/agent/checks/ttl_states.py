"""Saves the latest update of each TTL check, so that statuses and expiry times survive an agent restart."""

import asyncio
import logging
import time
from pathlib import Path

import msgspec

from node.host.files import write_private
from node.host.stored_files import read_or_set_aside
from node.jobs import AgentJob
from node.tasks import Tasks
from proxy.net.jobs import rounds

log = logging.getLogger("lictor.agent.checks")

SAVE_INTERVAL_S = 1.0
"""Applications may report many times a second. An agent crash loses at most this many seconds of updates."""
TTL_ADVICE = "The last statuses of TTL checks are lost, so their apps must report them again"


class TtlState(msgspec.Struct, frozen=True, rename="pascal"):
    """An update. `expires` is in seconds since the epoch."""

    status: str
    output: str
    expires: float


class TtlStates:
    """The updates by check id, and the file that they are saved in.

    The file is not written through `AgentStore`, because registrations would then wait for it on a slow disk.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._has_failed = False
        """Whether the last save has failed."""
        self._states: dict[str, TtlState] = {}
        self._changed = asyncio.Event()
        self._tasks = Tasks("TTL checks")

    async def start(self) -> None:
        """Load the file, and save changes from now on. Raises Unreadable."""
        self._states = await asyncio.to_thread(self._load)
        self._tasks.start_job(AgentJob.TTL_CHECK_STATES, self._save_changes)

    async def stop(self) -> None:
        """Save the latest changes."""
        await self._tasks.close()
        if self._changed.is_set():
            await self._save()

    def get(self, check_id: str) -> TtlState | None:
        """Return the latest update of a check."""
        return self._states.get(check_id)

    def put(self, check_id: str, status: str, output: str, ttl_s: float) -> None:
        """Store an update that is valid for ``ttl_s``."""
        self._states[check_id] = TtlState(status, output, time.time() + ttl_s)
        self._changed.set()

    def drop(self, check_id: str) -> None:
        """Forget a check."""
        if self._states.pop(check_id, None) is not None:
            self._changed.set()

    async def _save_changes(self) -> None:
        for _ in rounds():
            await self._changed.wait()
            self._changed.clear()
            await self._save()
            await asyncio.sleep(SAVE_INTERVAL_S)

    async def _save(self) -> None:
        """A save that fails is repeated in the next round."""
        try:
            await asyncio.to_thread(write_private, self._path, msgspec.json.encode(self._states))
        except OSError as error:
            if not self._has_failed:
                log.warning("cannot save the state of TTL checks in %s: %s", self._path, error)
            self._has_failed = True
            self._changed.set()
        else:
            self._has_failed = False

    def _load(self) -> dict[str, TtlState]:
        return read_or_set_aside(self._path, dict[str, TtlState], TTL_ADVICE) or {}
