"""ICMP echo requests (RFC 792, RFC 4443), which test whether a host is reachable.

On Linux, an unprivileged process can send them if its group is in ``net.ipv4.ping_group_range``. Otherwise it needs
CAP_NET_RAW.
"""

import asyncio
import os
import socket
import struct
from functools import cache

from node.agent.checks.resolving import Resolve, connect_first
from node.agent.checks.runner import CheckResult, Probe
from node.errors import reason_of
from raftstate import lookups
from raftstate.model.rows.catalog import CRITICAL, PASSING

ALIVE_OUTPUT = "Node alive or reachable"
UNREACHABLE_OUTPUT = "Node not live or unreachable"
"""The same output as consul-esm."""
ATTEMPTS = 3
REPLY_TIMEOUT_S = 1.5
"""A single lost packet does not fail the check."""
_HEADER = struct.Struct("!BBHHH")
"""Type, code, checksum, identifier, sequence number."""


@cache
def may_ping() -> bool:
    """Whether this process may send ICMP."""
    try:
        _socket(socket.AF_INET).close()
    except OSError:
        return False
    return True


def ping_probe(address: str, resolve: Resolve) -> Probe:
    """Return a probe that passes if the host replies to any of a few pings."""

    async def probe() -> CheckResult:
        try:
            await connect_first(resolve, address, ping)
        except OSError as error:
            return CheckResult(CRITICAL, f"{UNREACHABLE_OUTPUT}: {reason_of(error)}")
        return CheckResult(PASSING, ALIVE_OUTPUT)

    return probe


async def ping(host: str) -> None:
    """Return once the host replies. Raises OSError if it does not."""
    loop = asyncio.get_running_loop()
    token = os.urandom(16)
    family, destination = (await lookups.resolve(host))[0]
    with _socket(family) as sock:
        sock.setblocking(False)
        sock.connect(destination)
        for number in range(ATTEMPTS):
            await loop.sock_sendall(sock, _request(family, number, token))
            try:
                async with asyncio.timeout(REPLY_TIMEOUT_S):
                    # A raw socket also receives the requests when this host pings itself.
                    while not _is_reply(family, await loop.sock_recv(sock, 2048), token):
                        pass
            except TimeoutError:
                continue
            return
    raise OSError(f"no reply from {host} after {ATTEMPTS} pings")


def _socket(family: int) -> socket.socket:
    protocol = socket.IPPROTO_ICMPV6 if family == socket.AF_INET6 else socket.IPPROTO_ICMP
    try:
        return socket.socket(family, socket.SOCK_DGRAM, protocol)
    except PermissionError:
        return socket.socket(family, socket.SOCK_RAW, protocol)


def _request(family: int, number: int, token: bytes) -> bytes:
    kind = 128 if family == socket.AF_INET6 else 8
    packet = _HEADER.pack(kind, 0, 0, os.getpid() & 0xFFFF, number) + token
    # The kernel sets the checksum, except on raw IPv4 sockets.
    return _HEADER.pack(kind, 0, _checksum(packet), os.getpid() & 0xFFFF, number) + token


def _is_reply(family: int, packet: bytes, token: bytes) -> bool:
    before, token_match, _ = packet.partition(token)
    return (
        bool(token_match)
        and len(before) >= _HEADER.size
        and before[-_HEADER.size] == (129 if family == socket.AF_INET6 else 0)
    )


def _checksum(packet: bytes) -> int:
    """Return the internet checksum (RFC 1071) of an even number of bytes."""
    total: int = sum(struct.unpack(f"!{len(packet) // 2}H", packet))
    total = (total >> 16) + (total & 0xFFFF)
    return ~(total + (total >> 16)) & 0xFFFF
