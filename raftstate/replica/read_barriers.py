"""Read barriers, which wait until a server's state satisfies a read's consistency mode."""

import asyncio
import logging
from collections.abc import Callable
from functools import cached_property

from raftstate.errors import NoQuorum, NotLeader, Stopped
from raftstate.raft.core import RaftCore
from raftstate.replica.conditions import Conditions
from raftstate.replica.types import ReadMode, ReadStamp
from raftstate.timeouts import Timeouts

log = logging.getLogger(__name__)

START_WAIT_S = 5.0
"""How long after startup a stale read waits for a leader to send the commit index."""


def contact_ms(core: RaftCore, now: float) -> int:
    """Return how long ago this server last heard from a leader, or led a quorum; 0 on the leader itself."""
    if core.is_leader:
        return 0
    age_s = now - max(core.heard_at, core.led_until)
    return int(age_s * 1000) if age_s < 1e9 else 2**31 - 1


def _has_state(core: RaftCore) -> bool:
    """False for a joining server that has received nothing yet. It would report an empty catalog."""
    member = core.members.get(core.id)
    return core.applied > 0 or (member is not None and member.voter)


def _time_out(result: asyncio.Future[int | None]) -> None:
    if not result.done():
        result.set_exception(TimeoutError())


class ReadBarriers:
    """The read barriers of one replica.

    `running_core` returns its core, or raises Stopped if it is not running. `applied_index` returns the state's
    index.
    """

    def __init__(
        self,
        running_core: Callable[[], RaftCore],
        conditions: Conditions,
        clock: Callable[[], float],
        *,
        wake: Callable[[], None],
        applied_index: Callable[[], int],
    ) -> None:
        self._running_core, self._conditions, self._clock = running_core, conditions, clock
        self._wake, self._applied_index = wake, applied_index
        self._caught_up, self._start_until = False, 0.0

    @cached_property
    def _timeouts(self) -> Timeouts[asyncio.Future[int | None]]:
        return Timeouts(asyncio.get_running_loop())

    def started(self) -> None:
        """Record that the server has started participating in Raft."""
        self._start_until = self._clock() + START_WAIT_S

    @property
    def caught_up(self) -> bool:
        """Whether a stale read has passed the barrier, so that later ones do not wait."""
        return self._caught_up

    def stale_stamp(self) -> ReadStamp | None:
        """Pass the `stale` barrier, or return None if it would wait or raise."""
        try:
            core = self._running_core()
        except Stopped:
            return None
        if not self._caught_up:
            self._caught_up = core.caught_up or (self._start_until <= self._clock() and _has_state(core))
        return self._stamp(core) if self._caught_up else None

    def has_lease(self) -> bool:
        """Whether the `default` barrier would return at once. Raises Stopped."""
        core = self._running_core()
        return core.lease_valid() and core.applied >= core.commit

    async def barrier(self, mode: ReadMode = "default", timeout_s: float = 5.0) -> ReadStamp:
        """Return once the state may be read in this mode. The caller must then read it without awaiting first.

        - `stale`: on any server, immediately, except in the first seconds after startup.
        - `default`: on the leader under its lease; otherwise like `consistent`.
        - `consistent`: on the leader, after a quorum round that many readers share.

        Raises NotLeader, NoQuorum, Stopped.
        """
        core = self._running_core()
        if mode == "stale":
            return self.stale_stamp() or await self._catch_up(core)
        if not (mode == "default" and self.has_lease()):
            await self._confirm(core, lease=mode == "default", timeout_s=timeout_s)
        return self._stamp(core)

    async def leader_caught_up(self, timeout_s: float) -> None:
        """Return once this leader has applied every write that was acknowledged before or during its term.

        It may have been replaced, so this suffices only for a proposal. Raises NotLeader, NoQuorum, Stopped.
        """
        core = self._running_core()
        if not core.caught_up:
            await self._conditions.until(lambda: core.caught_up or not core.is_leader, timeout_s)
        if not core.is_leader:
            raise NotLeader(core.leader)

    async def _confirm(self, core: RaftCore, *, lease: bool, timeout_s: float) -> None:
        result: asyncio.Future[int | None] = asyncio.get_running_loop().create_future()

        def done(index: int | None) -> None:
            if not result.done():
                result.set_result(index)

        core.read(lease=lease, done=done)
        if not result.done():
            self._wake()
            self._timeouts.start(result, timeout_s, _time_out)
            try:
                await result
            except TimeoutError:
                raise NoQuorum(
                    f"no quorum confirmed the read within {timeout_s:g} s: retry, or accept a stale read"
                ) from None
            finally:
                self._timeouts.cancel(result)
        if result.result() is None:
            raise NotLeader(core.leader)

    async def _catch_up(self, core: RaftCore) -> ReadStamp:
        """Wait until the state is as new as before the restart. Without a leader, give up after START_WAIT_S."""
        try:
            await self._conditions.until(lambda: core.caught_up, self._start_until - self._clock())
        except NoQuorum:
            if not _has_state(core):
                raise NoQuorum(
                    "this server started with an empty disk and has not received the cluster's state yet: try "
                    "another server"
                ) from None
            log.warning(
                "raft: no leader %g s after startup: stale reads may return older data than before the restart",
                START_WAIT_S,
            )
        self._caught_up = True
        return self._stamp(core)

    async def wait_applied(self, index: int, timeout_s: float = 5.0) -> None:
        """Wait until this server has applied `index` (from `Applied`), so that a client never sees an older state.

        Raises NoQuorum if that takes longer.
        """
        self._running_core()
        await self._conditions.until(lambda: self._applied_index() >= index, timeout_s)

    def _stamp(self, core: RaftCore) -> ReadStamp:
        return ReadStamp(self._applied_index(), core.leader is not None, contact_ms(core, self._clock()))
