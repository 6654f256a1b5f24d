"""The kernel's TCP statistics, which show a path's rate and losses, and tell a congested path from a silent one.

Before Linux 5.4, the kernel reports lost packets only to the sender. A proxy that mostly receives data then opens no
extra sessions on a lossy path.
"""

import struct
import time
from typing import NamedTuple

ROUND_TRIP_MAX_S = 2.5
"""The longest round-trip time that extends a timeout."""
RECENT_S = 5.0
"""How long a connection's round-trip time applies to other connections to the same host."""
QUEUE_S = 0.004
QUEUE_ROUND_TRIPS = 0.125
"""A send queue holds what the path carries in ``QUEUE_S``, or in this part of a round trip if that is longer."""
QUEUE_BYTES_MIN = 16 * 1024
QUEUE_BYTES_MAX = 4 * 1024 * 1024
_TCP_INFO = struct.Struct("=2xB21xI28xI8xII24xIQ32xIIII32xI20xI4xI")
"""Selects the fields of `_TcpInfo` from Linux's ``struct tcp_info``."""
_UNMEASURED = 0xFFFFFFFF


class _TcpInfo(NamedTuple):
    retransmits: int
    unacked: int
    last_ack_recv: int
    rtt: int
    rttvar: int
    total_retrans: int
    pacing_rate: int
    notsent_bytes: int
    min_rtt: int
    data_segs_in: int
    data_segs_out: int
    delivered: int
    dsack_dups: int
    rcv_ooopack: int


class TcpSample(NamedTuple):
    """The state of a connection."""

    round_trip_s: float
    """The smoothed round-trip time plus four deviations, as in RFC 6298. It rises quickly when a queue builds up."""
    last_ack_age_s: float
    delivered: int
    """How many segments the peer has acknowledged."""
    is_backlogged: bool
    """Whether data is waiting to be sent until earlier data is acknowledged."""
    unsent_bytes: int
    round_trip_min_s: float
    bytes_per_s: int
    """The rate at which congestion control would send."""
    has_timed_out: bool
    """Whether the retransmission timer has expired, and the data is still not acknowledged."""
    segments: int
    """Segments with data, in both directions."""
    retransmitted: int
    """Segments that were sent again, except those that turned out to have arrived."""
    out_of_order: int
    """Segments that were received after a gap."""

    @property
    def queue_bytes(self) -> int:
        """How much unsent data keeps the path busy without delaying a small call noticeably."""
        if not self.bytes_per_s:
            return QUEUE_BYTES_MAX
        queue_s = max(QUEUE_S, self.round_trip_min_s * QUEUE_ROUND_TRIPS)
        return max(QUEUE_BYTES_MIN, min(int(self.bytes_per_s * queue_s), QUEUE_BYTES_MAX))


def parse_tcp_info(info: bytes) -> TcpSample:
    """Parse a ``struct tcp_info``. Fields that the kernel does not provide are zero."""
    raw = _TcpInfo._make(_TCP_INFO.unpack_from(info.ljust(_TCP_INFO.size, b"\0")))
    return TcpSample(
        round_trip_s=min((raw.rtt + 4 * raw.rttvar) / 1e6, ROUND_TRIP_MAX_S),
        last_ack_age_s=raw.last_ack_recv / 1e3,
        delivered=raw.delivered,
        is_backlogged=bool(raw.unacked and raw.notsent_bytes),
        unsent_bytes=raw.notsent_bytes,
        round_trip_min_s=0.0 if raw.min_rtt == _UNMEASURED else raw.min_rtt / 1e6,
        bytes_per_s=raw.pacing_rate,
        has_timed_out=raw.retransmits > 0,
        segments=raw.data_segs_in + raw.data_segs_out,
        retransmitted=raw.total_retrans - raw.dsack_dups,
        out_of_order=raw.rcv_ooopack,
    )


class HostRoundTrip:
    """The longest recent round-trip time to one host.

    A connection that was idle has not measured the queue that another connection's transfer has built up.
    """

    def __init__(self) -> None:
        self._seconds = 0.0
        self._expires_at = 0.0

    @property
    def seconds(self) -> float:
        """The round-trip time; 0 if none was measured recently."""
        return self._seconds if time.monotonic() < self._expires_at else 0.0

    def record(self, sample: TcpSample) -> None:
        """Record a connection's measurement."""
        if sample.last_ack_age_s < RECENT_S and sample.round_trip_s >= self.seconds:
            self._seconds = sample.round_trip_s
            self._expires_at = time.monotonic() + RECENT_S - sample.last_ack_age_s
