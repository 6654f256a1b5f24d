"""Measures lock delays, and ends them as the leader. See `raftstate.state.lock_delays`.

Every server counts from when it has applied the end of the session, on its monotonic clock. That is never before the
commit, so a delay is never too short. An election does not start it again.

Comparing the timestamps of log entries would be wrong. An entry may commit long after its timestamp was set, and the
next leader's clock may differ.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from itertools import batched

import msgspec

from node.errors import NodeError
from proxy.net.jobs import rounds
from raftstate.replica.replica import Replica
from raftstate.state import commands as c
from raftstate.state.lock_delays import WATCH, Delay, DelayedKeys

log = logging.getLogger("lictor.leader")

CLEANUP_INTERVAL_S = 5.0
DELAYS_PER_COMMAND = 1024

_locking_commands = msgspec.msgpack.Decoder(c.KVLock | c.Txn)


class LockDelayTimers:
    """The timers of one server."""

    def __init__(self, replica: Replica, write: Callable[[c.Command], Awaitable[object]]) -> None:
        """``write`` applies a command if this server is the leader, and raises NodeError otherwise."""
        self._replica = replica
        self._write = write
        self._loop = asyncio.get_running_loop()
        self._applied_at: dict[int, float] = {}
        """By index: when this server first had the delays that began there."""
        replica.watches.listen([WATCH], self._record_begin)

    @property
    def _table(self) -> DelayedKeys:
        return self._replica.machine.store.of(DelayedKeys)

    def _record_begin(self) -> None:
        self._applied_at.setdefault(self._replica.machine.store.index, self._loop.time())

    def _elapsed(self, delays: Iterable[Delay]) -> tuple[Delay, ...]:
        """Return the delays that are over. One that came with a snapshot counts from its first call."""
        now = self._loop.time()
        return tuple(
            (index, length_ns)
            for index, length_ns in delays
            if now >= self._applied_at.setdefault(index, now) + length_ns / 1e9
        )

    async def before_lock(self, command: msgspec.Raw) -> None:
        """On the leader: end the delays that are over for the keys that a `KVLock` or a `Txn` locks."""
        rows = self._table.rows
        if rows and (elapsed := self._elapsed({rows[key].delay for key in _locked_keys(command) if key in rows})):
            await self._write(c.EndLockDelays(tuple(sorted(elapsed))))

    async def run(self) -> None:
        """End the delays of keys that nobody locks again. Runs forever."""
        for _ in rounds():
            await self._replica.watches.until(lambda: self._table.rows or self._applied_at)
            await asyncio.sleep(CLEANUP_INTERVAL_S)
            indexes = {index for index, _ in self._table.by_delay}
            self._applied_at = {index: at for index, at in self._applied_at.items() if index in indexes}
            elapsed = self._elapsed(self._table.by_delay)
            if self._replica.is_leader:
                await self._end(elapsed)

    async def _end(self, delays: tuple[Delay, ...]) -> None:
        try:
            for batch in batched(delays, DELAYS_PER_COMMAND, strict=False):
                await self._write(c.EndLockDelays(batch))
        except NodeError as error:
            log.debug("leader: cannot end lock delays yet: %s", error)


def _locked_keys(encoded: msgspec.Raw) -> list[str]:
    try:
        command = _locking_commands.decode(encoded)
    except ValueError, RecursionError:
        return []  # the state machine reports what is malformed
    if isinstance(command, c.KVLock):
        return [command.key]
    return [op.key for op in command.ops if isinstance(op, c.TxnKV) and op.verb == "lock"]
