"""The cache's files: MessagePack, mode 0600, written in the background."""

import asyncio
import logging
import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from node.host.files import file_name, make_private_directory, remove, write_private
from node.host.stored_files import read_or_ignore
from node.jobs import AgentJob
from node.tasks import Tasks, wait_for_event
from proxy.net.jobs import record_success
from raftstate.model.wire import to_msgpack

log = logging.getLogger("lictor.agent")

BATCH_SIZE = 64
PAUSE_FACTOR = 20
"""Non-urgent writes are spaced out so that at most a twentieth of the time is spent on them."""
PAUSE_MIN_S = 0.2
PAUSE_MAX_S = 5.0

Content = Callable[[], msgspec.Struct]
"""Returns a file's content. It is called on the event loop; the result is encoded in a thread."""


class CacheFiles:
    """The files below one directory. Pending changes to a file are coalesced into one write."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._pending: dict[Path, Content | None] = {}
        """The files to write, by path. A value of None removes the file."""
        self._deferred: dict[Path, Content | None] = {}
        """The same for writes that are not urgent. They are made only while ``_pending`` is empty."""
        self._dirty = asyncio.Event()
        self._urgent = asyncio.Event()
        self.saved = asyncio.Event()
        """Set while no urgent write is waiting or in progress."""
        self.saved.set()
        self._closing = False
        self._failing = False
        self._tasks = Tasks("sidecar cache files")
        self._writer: asyncio.Task[None] | None = None

    def load[T](self, folder: str, kind: type[T]) -> list[T]:
        """Return the content of a folder's files, and remove those that are damaged. Blocks on the disk."""
        decode = msgspec.msgpack.Decoder(kind).decode
        contents = []
        for path in sorted((self._directory / folder).glob("*")):
            if path.suffix == ".cache" and (content := read_or_ignore(path, decode)) is not None:
                contents.append(content)
                continue
            with suppress(OSError):
                path.unlink()  # damaged, or left by an interrupted write; it may hold a key
        return contents

    def put(self, folder: str, key: str, content: Content | None, *, urgent: bool = True) -> None:
        """Schedule writing a file, or removing it if the content is None.

        Writes that are not ``urgent`` may wait for seconds, and must be safe to lose in a power cut.
        """
        path = (self._directory / folder / file_name(key)).with_suffix(".cache")
        self._pending.pop(path, None)
        self._deferred.pop(path, None)
        (self._pending if urgent else self._deferred)[path] = content
        self._dirty.set()
        if urgent:
            self._urgent.set()
            self.saved.clear()
        if self._writer is None:
            self._writer = self._tasks.start_job(AgentJob.PROXY_CACHE_WRITER, self._run)

    async def close(self) -> None:
        """Write what is pending."""
        self._closing = True
        self._dirty.set()
        self._urgent.set()
        if self._writer is not None:
            await asyncio.wait([self._writer])
        await self._tasks.close()

    async def _run(self) -> None:
        self._dirty.set()  # after a failure, changes may be left over
        while self._pending or self._deferred or not self._closing:
            await self._dirty.wait()
            self._dirty.clear()
            self._urgent.clear()
            started_at = time.monotonic()
            deferred_left = len(self._deferred)
            while queue := self._pending or (self._deferred if deferred_left > 0 else None):
                # Urgent and newest first: a revoked intention must not queue behind the files of a large gateway.
                pending = [queue.popitem() for _ in range(min(BATCH_SIZE, len(queue)))]
                urgent = queue is self._pending
                deferred_left -= 0 if urgent else len(pending)
                batch = {path: content() if content is not None else None for path, content in pending}
                await asyncio.to_thread(self._write, batch, urgent)
                if not self._pending:
                    self.saved.set()
            self.saved.set()
            record_success()
            if not self._closing:
                pause_s = PAUSE_FACTOR * (time.monotonic() - started_at)
                await wait_for_event(self._urgent, min(max(pause_s, PAUSE_MIN_S), PAUSE_MAX_S))

    def _write(self, batch: Mapping[Path, msgspec.Struct | None], urgent: bool) -> None:
        for path, content in batch.items():
            try:
                if content is not None:
                    # Replacing a file is always synced, so that a power cut leaves one of the two versions.
                    write = write_private if urgent or os.path.exists(path) else _create_unsynced
                    write(path, to_msgpack(content))
                    self._failing = False
                elif urgent:
                    remove(path)
                else:
                    path.unlink(missing_ok=True)
            except OSError as error:
                if not self._failing:
                    log.warning("cannot write %s, so the next start may need a server: %s", path, error)
                self._failing = True
                with suppress(OSError):
                    path.unlink()  # an outdated file could allow what has since been denied


def _create_unsynced(path: Path, data: bytes) -> None:
    """Create a file without waiting for the disk. If a power cut truncates it, `CacheFiles.load` discards it."""
    make_private_directory(path.parent)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(data)
