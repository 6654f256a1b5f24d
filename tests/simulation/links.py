"""Links with a bandwidth, a latency and queues, as `raftstate.transport.link` has them over TCP."""

from collections import Counter, deque
from collections.abc import Callable
from functools import partial

from raftstate.transport.link import LANES, WRITE_BYTES, lane_of_message
from tests.simulation.network import Network
from tests.simulation.server import SimServer
from tests.simulation.world import World

RECORD_BYTES = 16 << 10
"""A TLS record. The receiver sees nothing of it before its end."""
BUFFER_BYTES = 3 * WRITE_BYTES
"""What TLS and the kernel hold. No heartbeat overtakes that."""


class Link:
    """One direction between two servers. `on_record(frame)` gets a frame with its last record, and else None."""

    def __init__(self, world: World, bytes_per_s: float, on_record: Callable[[bytes | None], None]) -> None:
        self._world = world
        self._bytes_per_s = bytes_per_s
        self._on_record = on_record
        self._lanes: list[deque[bytes]] = [deque() for _ in range(LANES)]
        self._buffer: deque[bytes] = deque()
        self._buffered_bytes = 0
        self._sent_bytes = 0
        """How much of the buffer's first frame has left."""
        self._is_paused = False
        self.is_broken = False

    def send(self, frame: bytes) -> None:
        is_idle = not self._buffer
        self._lanes[lane_of_message(frame)].append(frame)
        self._fill_buffer()
        if is_idle:
            self._send_record()

    @property
    def backlog_s(self) -> float:
        """The time that the link needs for all that it holds now."""
        queued_bytes = sum(len(frame) for lane in self._lanes for frame in lane)
        return (queued_bytes + self._buffered_bytes) / self._bytes_per_s

    def _fill_buffer(self) -> None:
        if self._is_paused and self._buffered_bytes > BUFFER_BYTES // 2:
            return
        for lane in self._lanes:
            while lane and self._buffered_bytes < BUFFER_BYTES:
                self._buffered_bytes += len(lane[0])
                self._buffer.append(lane.popleft())
        self._is_paused = self._buffered_bytes >= BUFFER_BYTES

    def _send_record(self) -> None:
        size = min(RECORD_BYTES, len(self._buffer[0]) - self._sent_bytes)
        self._world.after(size / self._bytes_per_s, partial(self._record_sent, size))

    def _record_sent(self, size: int) -> None:
        if self.is_broken:
            return
        self._buffered_bytes -= size
        self._sent_bytes += size
        if self._sent_bytes < len(self._buffer[0]):
            self._on_record(None)
        else:
            self._sent_bytes = 0
            self._on_record(self._buffer.popleft())
        self._fill_buffer()
        if self._buffer:
            self._send_record()


class NarrowNetwork(Network):
    """Each message passes its link, and then meets the faults of `Network`."""

    def __init__(self, world: World, servers: dict[str, SimServer], bytes_per_s: float, latency_s: float) -> None:
        super().__init__(world, lambda source, target, data: servers[target].deliver(source, data))
        self._servers = servers
        self._bytes_per_s = bytes_per_s
        self._latency_s = latency_s
        self._links: dict[tuple[str, str], Link] = {}
        self.bulk_bytes: Counter[str] = Counter()
        """The size of the appends and snapshot chunks that were sent, by receiver."""

    def send(self, source: str, target: str, data: bytes) -> None:
        if not self._servers[target].alive:
            return
        if lane_of_message(data):
            self.bulk_bytes[target] += len(data)
        if (source, target) not in self._links:
            self._links[source, target] = Link(self._world, self._bytes_per_s, partial(self._travel, source, target))
        self._links[source, target].send(data)

    @property
    def backlog_s(self) -> float:
        """The longest backlog of any link."""
        return max((link.backlog_s for link in self._links.values()), default=0.0)

    def _travel(self, source: str, target: str, frame: bytes | None) -> None:
        link = self._links[source, target]
        self._world.after(self._latency_s, partial(self._record_arrives, link, source, target, frame))

    def _record_arrives(self, link: Link, source: str, target: str, frame: bytes | None) -> None:
        if link.is_broken:
            return
        if frame is not None:
            super().send(source, target, frame)
        elif (source, target) not in self.blocked:
            self._servers[target].deliver_part(source)

    def reconnect(self, server: str) -> None:
        for ends in [ends for ends in self._links if server in ends]:
            self._links.pop(ends).is_broken = True
        for other in self._servers.values():
            if other.name != server:
                self._world.after(0.0, partial(other.peer_lost, server))
