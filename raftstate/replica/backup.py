"""Backups: writing the state as a checksummed stream, and restoring it through the log (`raftstate.raft.restore`)."""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import IO, Any

from raftstate.errors import RaftError, TooBusy, UnknownOutcome
from raftstate.raft.restore import ABORT, BEGIN, END, StateRestorer, parts_of
from raftstate.state.machine import StateMachine
from raftstate.storage.snapshot_format import SnapshotDecoder, SnapshotEncoder, SnapshotHeader

READ_BYTES = 256 * 1024
SPOOL_BYTES = 4 * 1024 * 1024
"""A backup up to this size is kept in memory while it is restored. A larger one goes to an unnamed temporary file."""
PARTS_IN_FLIGHT = 8
"""The number of parts that are proposed at a time: enough to keep the disks busy without crowding out other writes.
"""


async def save(machine: StateMachine, header: SnapshotHeader) -> AsyncIterator[bytes]:
    """Yield the current state in the snapshot file format, yielding to the event loop between chunks."""
    encoder = SnapshotEncoder(header)
    snapshot = machine.snapshot()
    try:
        yield encoder.start()
        for chunk in snapshot:
            yield encoder.chunk(chunk)
            await asyncio.sleep(0)
        yield encoder.finish()
    finally:
        snapshot.close()


class RestoreGuard:
    """Admits one restore at a time to this server's log, and cancels a restore that fails midway."""

    def __init__(self, abandon: Callable[[bytes], None]) -> None:
        """`abandon` appends a step to the log without waiting, if this server is still the leader."""
        self._abandon = abandon
        self._in_progress = False

    @contextmanager
    def exclusive(self) -> Iterator[None]:
        """Guard a restore, and abort it if the block raises. Raises TooBusy while another restore is in the log."""
        if self._in_progress:
            raise TooBusy(
                "another backup is being restored, so this restore was not started: wait for that one to finish, "
                "then retry if you still need to"
            )
        self._in_progress = True
        try:
            yield
        except BaseException:
            self._abandon(ABORT)  # otherwise the servers would wait for END forever, and take no snapshots
            raise
        finally:
            self._in_progress = False


async def restore(
    stream: AsyncIterator[bytes],
    propose: Callable[[bytes], Awaitable[object]],
    scratch: Callable[[], StateRestorer],
    admit: Callable[[Any], None],
    exclusive: Callable[[], AbstractContextManager[None]],
    note: Callable[[], bytes],
) -> None:
    """Verify a whole backup, then propose it to the log.

    `scratch` creates a scratch state for the verification. `admit` receives that state once it is complete, and
    raises if the backup must not be restored. `exclusive` comes from `RestoreGuard`. Raises SnapshotDamaged or
    TooBusy before anything has changed, or UnknownOutcome if leadership is lost midway.
    """
    with tempfile.SpooledTemporaryFile(SPOOL_BYTES) as spool:
        # Reject input that is not a backup on its first bytes, before it fills the disk.
        decoder = _decoder()
        async for data in stream:
            for _ in decoder.feed(data):
                pass
            _spool(spool, data)
        decoder.finish()
        scratch_state = await asyncio.to_thread(_verify, spool, scratch)
        try:
            admit(scratch_state)
        finally:
            await asyncio.to_thread(scratch_state.discard)
        with exclusive():
            await _propose_all(spool, propose, note)


def _spool(spool: IO[bytes], data: bytes) -> None:
    try:
        spool.write(data)
    except OSError as error:
        raise RaftError(
            f"the leader cannot buffer the backup in {tempfile.gettempdir()} to verify it ({error}); nothing was "
            "changed: free up space there, or start the servers with another TMPDIR"
        ) from error


async def _propose_all(
    spool: IO[bytes], propose: Callable[[bytes], Awaitable[object]], note: Callable[[], bytes]
) -> None:
    await propose(BEGIN)
    batch: list[bytes] = []
    for chunk in _chunks(spool):
        for part in parts_of(chunk):
            batch.append(part)
            if len(batch) == PARTS_IN_FLIGHT:
                await _propose_batch(propose, batch)
    await _propose_batch(propose, batch)
    if not await propose(END + note()):
        raise UnknownOutcome("another leader took over during the restore, which cancelled it: start it again")


async def _propose_batch(propose: Callable[[bytes], Awaitable[object]], batch: list[bytes]) -> None:
    # The parts are proposed in order. Wait for all of them, even after a failure, before the restore's next step.
    outcomes = await asyncio.gather(*(propose(part) for part in batch), return_exceptions=True)
    batch.clear()
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome


def _verify(spool: IO[bytes], scratch: Callable[[], StateRestorer]) -> StateRestorer:
    """Read the whole backup as the servers will, because an unreadable backup would stop them all."""
    restorer = scratch()
    for chunk in _chunks(spool):
        restorer.feed(chunk)
    restorer.check()
    return restorer


def _decoder() -> SnapshotDecoder:
    return SnapshotDecoder("the backup", advice="take another backup, or use an older one")


def _chunks(spool: IO[bytes]) -> Iterator[bytes]:
    decoder = _decoder()
    spool.seek(0)
    while data := spool.read(READ_BYTES):
        yield from decoder.feed(data)
    decoder.finish()
