"""Creation of listening sockets."""

import errno
import socket

from proxy.errors import PortUnavailable
from proxy.net.tcp import KEEPALIVE

BACKLOG = 1024
FIRST_PUBLIC_PORT = 20000
FIRST_UPSTREAM_PORT = 21000
FIRST_ADMIN_PORT = 19000
"""Where the search for a free port starts, for the mesh listener, local listeners and the admin endpoint."""


def _unavailable(host: str, port: int, error: OSError) -> PortUnavailable:
    is_foreign = error.errno == errno.EADDRNOTAVAIL
    advice = "register or bind an address of this host" if is_foreign else "choose another port"
    return PortUnavailable(f"cannot listen on {host}:{port}: {error.strerror}", advice)


def bind(host: str, port: int, first_free_from: int = 0, *, shared: bool = False) -> socket.socket:
    """Bind and listen; with port 0, on the first free port from ``first_free_from``.

    ``shared``: other processes of this user may listen on the port too (SO_REUSEPORT). Raises
    :class:`PortUnavailable`.
    """
    if port or not first_free_from:
        try:
            return _listen(host, port, shared=shared)
        except OSError as error:
            raise _unavailable(host, port, error) from error
    for candidate in range(first_free_from, min(first_free_from + 1000, 65536)):
        try:
            return _listen(host, candidate)
        except OSError as error:
            if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                raise PortUnavailable(f"cannot listen on {host}:{candidate}: {error.strerror}") from error
    raise PortUnavailable(f"no free port from {first_free_from} to {candidate} on {host}")


def share(sockets: list[socket.socket], count: int) -> list[socket.socket]:
    """Return ``count`` sockets at the same address as the given ones, among which the kernel distributes connections.

    The first socket was bound exclusively, which ensures that no other program has the port. It gets SO_REUSEPORT
    here so that the others can join it. Raises :class:`PortUnavailable`.
    """
    address = sockets[0].getsockname()
    try:
        sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        while len(sockets) < count:
            sockets.append(bind(address[0], address[1], shared=True))
    except (OSError, PortUnavailable) as error:
        for sock in sockets:
            sock.close()
        raise PortUnavailable(f"{address[0]}:{address[1]} cannot be shared by workers: {error}") from error
    return sockets


def bind_ipv6_only(port: int, *, shared: bool) -> socket.socket:
    """Listen on all IPv6 addresses, beside a socket for IPv4 on the same port. Raises OSError."""
    return _listen("::", port, shared=shared, ipv6_only=True)


def _listen(host: str, port: int, *, shared: bool = False, ipv6_only: bool = False) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if shared:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if host == "::":
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, ipv6_only)  # else it includes IPv4
        sock.bind((host, port))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # inherited by accepted sockets
        # Also inherited. Without keepalive, a dead peer looks like one that is waiting for its response.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in KEEPALIVE:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
        sock.listen(BACKLOG)  # from here on, no other socket can bind the port
        sock.setblocking(False)
    except OSError:
        sock.close()
        raise
    return sock
