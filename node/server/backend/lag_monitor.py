"""Finds out whether this server is behind the leader, or cut off from it.

Raft does not tell: a follower with a hung disk or a slow link still gets heartbeats, and they mention only the
entries that it has acknowledged. So each server asks the leader for its index, and waits until it has applied that.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from node.backend.protocol import wire
from node.backend.protocol.wire import QueryReply, QueryRequest, decode, encode
from node.backend.rpc.client import ClientConnection
from node.backend.state_reads.local_waits import CUT_OFF_AFTER_S, LocalWaits
from node.errors import Busy, NodeError
from node.server.backend.incarnation import Incarnation
from node.server.backend.leader_route import LeaderRoute
from proxy.net.jobs import rounds
from raftstate.errors import RaftError
from raftstate.replica.replica import Replica

log = logging.getLogger("lictor.server")

INTERVAL_S = 1.0
BEHIND_AFTER_S = 2.0
"""A server that needs longer to apply what the leader has applied is *behind*."""
_WAIT_STEPS = 4
"""That wait is taken in steps, so that a stall of this server uses up only one."""
_PROBE = encode(QueryRequest(*wire.INDEX_PROBE, forwarded=True))


class LagMonitor:
    """This server's lag. It ends the `waits` of blocking queries and of `streams` whenever they must move."""

    def __init__(self, replica: Replica, route: LeaderRoute, incarnation: Incarnation) -> None:
        self.waits = LocalWaits()
        self.streams = LocalWaits()
        self.is_behind = False
        self._replica = replica
        self._route = route
        self._incarnation = incarnation
        self._loop = asyncio.get_running_loop()
        self._leader_index = 0
        self._asked_at = self._loop.time()
        """When the leader was asked for `_leader_index`."""
        self._current_at = self._asked_at
        """This server has all that the leader had at this time."""

    @property
    def hands_over(self) -> bool:
        """Whether the leader should serve even the stale reads and the waits of this server."""
        return self.is_behind and not self.waits.is_cut_off

    def age_ms(self, last_contact_ms: int) -> int:
        """Return the age of this server's state, given the time since it has heard from a leader."""
        if not self.is_behind:
            return last_contact_ms
        return max(last_contact_ms, int((self._loop.time() - self._current_at) * 1000))

    async def run(self) -> None:
        """Measure the lag. Runs forever."""
        for _ in rounds():
            await asyncio.sleep(INTERVAL_S)
            handed_over = self.hands_over
            await self._ask_leader()
            self._set_behind(not await self._has_caught_up())
            if self.hands_over != handed_over:
                self.waits.end_all()
                self.streams.end_all()

    async def _ask_leader(self) -> None:
        asked_at = self._loop.time()
        try:
            index = await self._route.run(self._own_index, self._index_of, timeout_s=CUT_OFF_AFTER_S, write=False)
        except Busy:
            return
        except NodeError:
            self.waits.set_cut_off(True)
            return
        self.waits.set_cut_off(False)
        self._leader_index = index
        self._asked_at = asked_at

    async def _own_index(self, remaining_s: float) -> int:
        stamp = await self._replica.reads.barrier("default", remaining_s)
        self._incarnation.lead()
        return stamp.index

    async def _index_of(self, leader: ClientConnection, remaining_s: float) -> int:
        reply = decode(await leader.call(wire.QUERY, _PROBE, remaining_s), QueryReply)
        self._incarnation.follow(reply.incarnation)
        return reply.applied_index

    async def _has_caught_up(self) -> bool:
        for _ in range(_WAIT_STEPS):
            if self._replica.applied_index < self._leader_index:
                with suppress(RaftError):
                    await self._replica.reads.wait_applied(self._leader_index, BEHIND_AFTER_S / _WAIT_STEPS)
        return self._replica.applied_index >= self._leader_index

    def _set_behind(self, is_behind: bool) -> None:
        if is_behind and not self.is_behind:
            log.warning("server: behind the leader, which now serves this server's reads: check its disk and link")
        elif self.is_behind and not is_behind:
            log.info("server: caught up with the leader")
        self.is_behind = is_behind
        if not is_behind:
            self._current_at = self._asked_at
