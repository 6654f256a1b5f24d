"""The IP packets that a namespace's rules log to the sidecar, and those that it sends in return. Pure."""

import socket
import struct
from collections.abc import Iterator
from typing import NamedTuple

LOGGED_BYTES = 128
"""Enough for the longest IP and TCP headers, and for an ICMP error with the headers that it quotes."""
_HEARTBEAT_PROTOCOL = 253  # for experiments (RFC 3692)
_NFULA_PAYLOAD = 9
_NFLOG_PACKET = 4 << 8
_RST_ACK = 0x14


class Syn(NamedTuple):
    """The first packet of a connection. Addresses are packed."""

    source: bytes
    address: bytes
    header: bytes
    """The TCP header. Data sent with TCP Fast Open is left out, so the client sends it again."""

    @property
    def source_port(self) -> int:
        """The client's port."""
        return int.from_bytes(self.header[:2])

    @property
    def port(self) -> int:
        """The port that was dialed."""
        return int.from_bytes(self.header[2:4])

    def repeated(self) -> bytes:
        """Return the packet, to be sent again."""
        return _tcp_packet(self.source, self.address, self.header)

    def refusal(self) -> bytes:
        """Return the reset with which a closed port responds (RFC 9293, section 3.10.7.1)."""
        acknowledged = (int.from_bytes(self.header[4:8]) + 1) % 2**32
        header = struct.pack("!HHIIBB6x", self.port, self.source_port, 0, acknowledged, 5 << 4, _RST_ACK)
        return _tcp_packet(self.address, self.source, header)


class DroppedDatagram(NamedTuple):
    """A UDP datagram that has caused an ICMP error."""

    source_port: int
    address: bytes
    port: int


def heartbeat() -> bytes:
    """Return an empty packet from and to 127.0.0.1."""
    loopback = socket.inet_aton("127.0.0.1")
    return _ip_packet(loopback, loopback, _HEARTBEAT_PROTOCOL, b"")


def logged(data: bytes) -> Iterator[Syn | DroppedDatagram]:
    """Yield what was read from an nfnetlink_log socket. Other messages and packets are skipped."""
    for kind, message in netlink_records(data, "IH", 16):
        for key, packet in netlink_records(message[4:] if kind == _NFLOG_PACKET else b"", "HH", 4):
            if key == _NFULA_PAYLOAD and (event := _event(packet)) is not None:
                yield event


def netlink_records(data: bytes, layout: str, header_bytes: int) -> Iterator[tuple[int, bytes]]:
    """Yield the types and bodies of netlink messages or attributes."""
    offset = 0
    while offset + header_bytes <= len(data):
        length, kind = struct.unpack_from(layout, data, offset)
        yield kind, data[offset + header_bytes : offset + length]
        offset += (max(length, header_bytes) + 3) & ~3


def _event(packet: bytes) -> Syn | DroppedDatagram | None:
    protocol, source, address, payload = _split(packet)
    if protocol == socket.IPPROTO_TCP and len(payload) >= 20:
        return Syn(source, address, payload[: (payload[12] >> 4) * 4])
    if protocol in (socket.IPPROTO_ICMP, socket.IPPROTO_ICMPV6):
        protocol, _, address, payload = _split(payload[8:])
        if protocol == socket.IPPROTO_UDP and len(payload) >= 4:
            return DroppedDatagram(int.from_bytes(payload[:2]), address, int.from_bytes(payload[2:4]))
    return None


def _split(packet: bytes) -> tuple[int, bytes, bytes, bytes]:
    """Return an IP packet's protocol, source, destination and payload."""
    if len(packet) < 20:
        return 0, b"", b"", b""
    if packet[0] >> 4 == 4:
        return packet[9], packet[12:16], packet[16:20], packet[(packet[0] & 15) * 4 :]
    return packet[6], packet[8:24], packet[24:40], packet[40:]


def _tcp_packet(source: bytes, destination: bytes, header: bytes) -> bytes:
    """Add the checksum (RFC 1071), which the kernel does not compute on loopback, and an IP header."""
    words = source + destination + struct.pack("!HH", socket.IPPROTO_TCP, len(header)) + header[:16] + header[18:]
    checksum = -int.from_bytes(words) % 0xFFFF
    return _ip_packet(source, destination, socket.IPPROTO_TCP, header[:16] + checksum.to_bytes(2) + header[18:])


def _ip_packet(source: bytes, destination: bytes, protocol: int, payload: bytes) -> bytes:
    if len(source) == 4:  # the kernel fills in the header's checksum
        start = struct.pack("!BxH4xBB2x", 0x45, 20 + len(payload), 64, protocol)
    else:
        start = struct.pack("!IHBB", 6 << 28, len(payload), protocol, 64)
    return start + source + destination + payload
