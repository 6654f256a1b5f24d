"""Restores a backup through the log, so that every server replaces its state at the same index.

A restore is a sequence of RESTORE entries in one term: begin, parts, end. Each server builds the new state alongside
the old one as it applies the parts, and swaps it in at the end, so no step is slow and reads see the old state until
then. No snapshot is taken meanwhile, since it would not contain the parts. An abandoned restore is therefore
cancelled, by an ABORT entry or by a new term. Parts do not identify their restore, because a leader admits only one
at a time (`raftstate.replica.backup.RestoreGuard`). The end may have a note, which does not affect the state.

Indexes must never decrease, but the restored rows carry the backup's indexes, which may be higher than this log's.
From then on, the state machine's index is the log index plus `StateMachine.offset`, which is part of its state.
"""

from collections.abc import Callable
from typing import Any, Protocol

BEGIN, PART, END, ABORT = b"b", b"p", b"e", b"v"
PART_BYTES = 128 * 1024
"""The maximum amount of state in one log entry."""


class StateRestorer(Protocol):
    """A new state that is being read; see `raftstate.state.snapshot.Restorer`."""

    def feed(self, chunk: bytes) -> None: ...
    def check(self) -> None: ...
    def finish(self, at: int | None = None, note: bytes = b"") -> Any: ...
    def discard(self) -> None: ...


class LogRestore:
    """Progress of a restore on one server, as it applies the entries."""

    def __init__(self, begin: Callable[[], StateRestorer], on_replaced: Callable[[Any], None]) -> None:
        """`begin` starts building a new state. `on_replaced` receives the old state after the swap."""
        self._begin, self._on_replaced = begin, on_replaced
        self._term = 0
        self._restorer: StateRestorer | None = None
        self._chunk = bytearray()

    def in_progress(self, term: int) -> bool:
        """Whether a restore is in progress, which a snapshot would lose. `term` is that of the last applied entry."""
        if term != self._term:
            self.reset()
        return self._restorer is not None

    def apply(self, index: int, term: int, payload: bytes) -> bool:
        """Apply the payload of a RESTORE entry, and return whether it replaced the state.

        Raises SnapshotDamaged if this server cannot read it, in which case it must stop rather than diverge.
        """
        kind = payload[:1]
        if kind == BEGIN:
            self.reset()
            self._term, self._restorer = term, self._begin()
        elif self._restorer is None or term != self._term:
            return False  # the restore began under another leader or before a snapshot, so all servers ignore it
        elif kind == ABORT:
            self.reset()
        elif kind == PART:
            self._chunk += payload[2:]
            if payload[1]:
                self._restorer.feed(bytes(self._chunk))
                self._chunk.clear()
        elif kind == END:
            restorer, self._restorer = self._restorer, None
            self._on_replaced(restorer.finish(at=index, note=bytes(payload[1:])))
            return True
        return False

    def reset(self) -> None:
        """Drop the parts collected so far."""
        self._restorer = None
        self._chunk.clear()


def parts_of(chunk: bytes) -> list[bytes]:
    """Split one snapshot chunk into payloads. A flag byte marks the last payload of the chunk."""
    slices = [chunk[at : at + PART_BYTES] for at in range(0, len(chunk), PART_BYTES)] or [b""]
    return [PART + (b"\x01" if number == len(slices) - 1 else b"\x00") + data for number, data in enumerate(slices)]
