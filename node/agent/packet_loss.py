"""Measures the packet loss on a node's connections to the servers, from the kernel's count of retransmissions."""

import asyncio
import socket
from collections import deque
from collections.abc import Callable, Hashable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from node.backend.protocol.reports import LossyLink
from node.tasks import next_tick
from proxy.mux.congestion import parse_tcp_info
from proxy.net.jobs import rounds

SAMPLE_INTERVAL_S = 2.0
SAMPLES = 30
# A link is lossy if it has lost this share of its segments, spread over this many samples. An outage or a burst of
# traffic affects fewer.
LOSS_MIN = 0.02
LOSSY_SAMPLES_MIN = 5
_INFO_BYTES = 256


class Counts(NamedTuple):
    """A connection's segments with data, and how many of them were retransmitted."""

    connection: Hashable
    segments: int = 0
    lost: int = 0


class PacketLoss:
    """The last minute's losses, by server."""

    def __init__(self) -> None:
        self._totals: Mapping[str, Counts] = {}
        self._samples: deque[dict[str, Counts]] = deque(maxlen=SAMPLES)

    async def run(self, sockets: Callable[[], Mapping[str, Any]]) -> None:
        """Sample the sockets, which are given by server and may be None. Runs forever."""
        loop = asyncio.get_running_loop()
        for _ in rounds():
            await asyncio.sleep(next_tick(loop.time(), SAMPLE_INTERVAL_S) - loop.time())
            self.record({server: counts for server, sock in sockets().items() if (counts := _counts(sock))})

    def record(self, totals: Mapping[str, Counts]) -> None:
        """Add a sample, given the totals of each server's current connection."""
        sample = {}
        for server, now in totals.items():
            before = self._totals.get(server)
            if before is None or before.connection != now.connection:
                before = Counts(now.connection)
            sample[server] = Counts(now.connection, now.segments - before.segments, now.lost - before.lost)
        self._samples.append(sample)
        self._totals = totals

    def report(self) -> tuple[LossyLink, ...]:
        """Return the links that keep losing packets."""
        links = []
        for server in sorted({server for sample in self._samples for server in sample}):
            rows = [sample[server] for sample in self._samples if server in sample]
            loss = sum(row.lost for row in rows) / max(1, sum(row.segments for row in rows))
            if loss >= LOSS_MIN and sum(row.lost > 0 for row in rows) >= LOSSY_SAMPLES_MIN:
                links.append(LossyLink(server, round(loss, 2)))
        return tuple(links)


def _counts(sock: Any) -> Counts | None:
    if sock is not None:
        with suppress(OSError):  # it has just been closed
            info = parse_tcp_info(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES))
            return Counts(sock.getsockname(), info.segments, info.retransmitted)
    return None
