"""Distinguishes a congested path from a silent one, using the kernel's TCP statistics."""

from __future__ import annotations

import struct
import time
from typing import NamedTuple

ROUND_TRIP_MAX_S = 2.5
"""The longest round-trip time that extends a timeout."""
RECENT_S = 5.0
"""How long a connection's round-trip time applies to other connections to the same host."""
_TCP_INFO = struct.Struct("=24xI28xI8xII68xI44xI")
"""From Linux's ``struct tcp_info``: unacked, last_ack_recv, rtt, rttvar, notsent_bytes and delivered."""


class TcpSample(NamedTuple):
    """The state of a connection's sending side."""

    round_trip_s: float
    """The smoothed round-trip time plus four deviations, as in RFC 6298. It rises quickly when a queue builds up."""
    last_ack_age_s: float
    delivered: int
    """How many segments the peer has acknowledged."""
    is_backlogged: bool
    """Whether data is waiting to be sent until earlier data is acknowledged."""
    unsent_bytes: int = 0


def parse_tcp_info(info: bytes) -> TcpSample:
    """Parse a ``struct tcp_info``. Fields that the kernel does not provide are zero."""
    unacked, ack_ms, rtt_us, deviation_us, unsent, delivered = _TCP_INFO.unpack_from(
        info.ljust(_TCP_INFO.size, b"\0")
    )
    round_trip_s = min((rtt_us + 4 * deviation_us) / 1e6, ROUND_TRIP_MAX_S)
    return TcpSample(round_trip_s, ack_ms / 1e3, delivered, bool(unacked and unsent), unsent)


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
