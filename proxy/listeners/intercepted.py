"""The sockets to which firewall rules redirect an app's traffic, and the original destination of a connection."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

SO_ORIGINAL_DST: Final = 80
"""From ``linux/netfilter_ipv4.h``. ``IP6T_SO_ORIGINAL_DST`` has the same number."""
_MAPPED: Final = bytes(10) + b"\xff\xff"
"""The prefix of an IPv4-mapped IPv6 address."""


@dataclass(frozen=True)
class InterceptedSockets:
    """Bound sockets, usually in another network namespace. Stream sockets are listening."""

    listeners: Sequence[socket.socket] = ()
    """They receive the app's outbound TCP connections."""
    dns: Sequence[socket.socket] = ()
    """UDP and TCP sockets that receive the app's DNS queries."""
    host_ports: frozenset[int] = frozenset()
    """The ports on the host's loopback addresses that the app may reach."""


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
        return local_address(fd)
    finally:
        sock.detach()


def local_address(fd: int) -> tuple[bytes, int]:
    """Return the packed address and the port at which a connection was accepted. Raises OSError."""
    sock = socket.socket(fileno=fd)
    try:
        host, port = sock.getsockname()[:2]
        return socket.inet_pton(sock.family, host.partition("%")[0]).removeprefix(_MAPPED), port
    finally:
        sock.detach()
