"""The servers' clocks. Their median is the cluster's time, against which every node's clock is judged."""

import asyncio
import statistics
import time

from node.backend.protocol import wire
from node.errors import NodeError, Refused
from node.security.tls.node_warnings import OFFSET_S_MAX, HostClock, describe_offset
from proxy.net.jobs import rounds
from raftstate.clock import boot_clock
from raftstate.raft.membership import Member
lazy from node.server.backend.peers import PeerConnections
lazy from raftstate.replica.replica import Replica

TIMEOUT_S = 0.5
INTERVAL_S = 3.0


class ServerClocks:
    """What one server knows about the clocks of those that respond."""

    def __init__(self, replica: Replica, peers: PeerConnections) -> None:
        self._replica = replica
        self._peers = peers
        self._times_at_boot: dict[str, float] = {}
        """Each other server's time minus `boot_clock`, which a jump of this server's clock does not change."""

    async def run(self, own: HostClock) -> None:
        """Keep the readings current, and judge this server's clock by them."""
        for _ in rounds():
            await asyncio.sleep(INTERVAL_S)
            await self.measure()
            if median_s := self.median_s():
                own.compare(median_s, time.time(), time.time())
            else:
                own.dispute(self._difference())

    async def measure(self) -> None:
        """Read the other servers' clocks."""
        others = [member for member in self._replica.current_members() if member.id != self._replica.id]
        readings = zip(others, await asyncio.gather(*map(self._time_at_boot, others)), strict=True)
        self._times_at_boot = {member.id: time_s for member, time_s in readings if time_s is not None}

    async def _time_at_boot(self, server: Member) -> float | None:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                connection = await self._peers.get(server.id, server.address)
                now = wire.decode(await connection.call(wire.HEARTBEATS, wire.encode([]), TIMEOUT_S), float)
        except NodeError, TimeoutError:
            return None
        return now - boot_clock()

    def _offsets_s(self) -> dict[str, float]:
        """Return how far each other server's clock is ahead of this one's."""
        own_s = time.time() - boot_clock()
        return {server: time_s - own_s for server, time_s in self._times_at_boot.items()}

    def median_s(self) -> float:
        """Return the median time; 0 if the servers are split in half, so that nobody can tell who is right."""
        offsets_s = [0.0, *self._offsets_s().values()]
        if statistics.median_high(offsets_s) - statistics.median_low(offsets_s) > OFFSET_S_MAX:
            return 0.0
        return time.time() + statistics.median(offsets_s)

    def _differing(self) -> list[str]:
        return sorted(server for server, offset_s in self._offsets_s().items() if abs(offset_s) > OFFSET_S_MAX)

    def _difference(self) -> str:
        largest_s = max(map(abs, self._offsets_s().values()))
        others = ", ".join(self._differing())
        return f"the clock of {self._replica.id} differs from that of {others} by {describe_offset(largest_s)}"

    def all_agree(self) -> bool:
        """Whether most servers have responded, and none of them contradicts this one."""
        has_majority = 2 * (len(self._times_at_boot) + 1) > len(self._replica.current_members())
        return has_majority and not self._differing()

    async def require_agreed_clock(self) -> None:
        """Raise Refused unless most of the servers that respond, including this one, agree with this one's clock."""
        await self.measure()
        if 2 * len(self._differing()) > len(self._times_at_boot):
            raise Refused(
                f"{self._difference()}, so it does not rotate the CA, or delete expired tokens and roots: "
                "synchronize the servers' clocks with NTP",
                http_status=409,
            )
