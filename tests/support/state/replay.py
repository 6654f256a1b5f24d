"""Replays logs, and returns the digests of their states.

As a script, it does so with whichever release is on Python's path, so it imports only the state machine. It then
reads a list of logs from the standard input, and writes the list of their digests, both as MessagePack.
"""

import sys
from collections.abc import Iterator, Sequence
from unittest import mock

import msgspec

from raftstate.state import kv_tables
from raftstate.state.machine import StateMachine

Step = bytes | int
"""An encoded log entry, `SAVE` or `RESTORE`."""
SAVE, RESTORE = 1, 2
"""Take a backup, and restore the last one through the log."""
DIGESTS_PER_LOG = 8


def digests(log: Sequence[Step]) -> list[tuple[int, str]]:
    """Return positions with the state's digest: at intervals, around each restore, and at the end."""
    with mock.patch.object(kv_tables, "TOMBSTONES_MAX", 32):  # so that a short log reaches the limit
        return list(_digests(log))


def _digests(log: Sequence[Step]) -> Iterator[tuple[int, str]]:
    machine, backup = StateMachine(), []
    interval = len(log) // DIGESTS_PER_LOG + 1
    for position, step in enumerate(log, 1):
        if step == SAVE:
            with machine.snapshot() as chunks:
                backup = list(chunks)
        elif step == RESTORE:
            restorer = machine.restorer()
            for chunk in backup:
                restorer.feed(chunk)
            restorer.finish(at=position)
        else:
            machine.apply(position, step)
        if position % interval == 0 or position == len(log) or RESTORE in log[position - 1 : position + 1]:
            yield position, machine.digest()


if __name__ == "__main__":
    logs = msgspec.msgpack.decode(sys.stdin.buffer.read())
    sys.stdout.buffer.write(msgspec.msgpack.encode([digests(log) for log in logs]))
