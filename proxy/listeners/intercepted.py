"""The sockets to which firewall rules redirect an app's traffic, and the original destination of a connection."""

import socket
from collections.abc import Sequence
from typing import Any, Final

import msgspec

SO_ORIGINAL_DST: Final = 80
"""From ``linux/netfilter_ipv4.h``. ``IP6T_SO_ORIGINAL_DST`` has the same number."""
_IPV6_TRANSPARENT: Final = 75
_MAPPED: Final = bytes(10) + b"\xff\xff"
"""The prefix of an IPv4-mapped IPv6 address."""


class InterceptedSockets(msgspec.Struct, frozen=True):
    """Bound sockets, usually in another network namespace. Stream sockets are listening."""

    listeners: Sequence[socket.socket] = ()
    """They receive the app's outbound TCP connections. Raw sockets are for `proxy.listeners.handshakes`."""
    dns: Sequence[socket.socket] = ()
    """UDP and TCP sockets that receive the app's DNS queries."""
    host_ports: frozenset[int] = frozenset()
    """The ports on the host's loopback addresses that the app may reach."""


def make_transparent(sock: socket.socket) -> None:
    """Let a socket receive from TPROXY rules, and report each datagram's destination. Needs CAP_NET_ADMIN."""
    ipv6 = sock.family == socket.AF_INET6
    level = socket.IPPROTO_IPV6 if ipv6 else socket.IPPROTO_IP
    sock.setsockopt(level, _IPV6_TRANSPARENT if ipv6 else socket.IP_TRANSPARENT, 1)
    if sock.type == socket.SOCK_DGRAM:
        sock.setsockopt(level, socket.IPV6_RECVPKTINFO if ipv6 else socket.IP_PKTINFO, 1)


def is_transparent(sock: socket.socket) -> bool:
    """Return whether a socket belongs to TPROXY rules. If so, its connections keep their original destination."""
    return bool(sock.getsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT))  # IPv6 shares the flag


def original_destination(fd: int, peer: tuple[Any, ...]) -> tuple[bytes, int]:
    """Return the packed address and the port that a client connected to, before any redirect. Raises OSError."""
    sock = socket.SocketType(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, fd)
    try:
        if len(peer) == 2 or peer[0].startswith("::ffff:"):
            name = sock.getsockopt(socket.IPPROTO_IP, SO_ORIGINAL_DST, 16)
            return name[4:8], name[2] << 8 | name[3]
        name = sock.getsockopt(socket.IPPROTO_IPV6, SO_ORIGINAL_DST, 28)
        return name[8:24].removeprefix(_MAPPED), name[2] << 8 | name[3]
    except OSError:  # the kernel does not track the connection, so it was not redirected
        return local_address(fd, peer)
    finally:
        sock.detach()


def local_address(fd: int, peer: tuple[Any, ...]) -> tuple[bytes, int]:
    """Return the packed address and the port at which a connection was accepted. Raises OSError."""
    family = socket.AF_INET if len(peer) == 2 else socket.AF_INET6
    sock = socket.SocketType(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, fd)
    try:
        name = sock.getsockname()
    finally:
        sock.detach()
    if family == socket.AF_INET:
        return socket.inet_aton(name[0]), name[1]
    return socket.inet_pton(family, name[0].partition("%")[0]).removeprefix(_MAPPED), name[1]
