"""Binds listening sockets."""

import socket
import time
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple
lazy import shutil

from node.host.host_socket import socket_address
from raftstate.model.values.address import host_port, is_ip

ANY_IPV4 = "0.0.0.0"
BACKLOG = 1024
DATAGRAM_BUFFER_BYTES = 512 * 1024
"""Room for about 1,200 waiting DNS queries. The default of ``net.core.rmem_max`` cuts that to 500."""


@cache
def ips_of(host: str) -> tuple[str, ...]:
    """Return the IP addresses of a host to listen on. The first call for a name blocks. Raises OSError."""
    if is_ip(host):
        return (host,)
    return tuple(dict.fromkeys(str(info[4][0]) for info in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)))


def family_of(ip: str) -> socket.AddressFamily:
    """Return the family of an IP address."""
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


def bound_socket(host: str, port: int, type: socket.SocketKind, deadline: float = 0.0) -> socket.socket:
    """Return a new bound socket. If binding fails, retry until ``deadline``, a ``time.monotonic`` value."""
    while True:
        sock = socket.socket(family_of(host), type)
        try:
            _bind(sock, host, port)
        except OSError as error:
            sock.close()
            if time.monotonic() < deadline:
                time.sleep(0.01)
                continue
            text = f"error while attempting to bind on address {host_port(host, port)}: {str(error.strerror).lower()}"
            raise OSError(error.errno, text) from None
        return sock


def _bind(sock: socket.socket, host: str, port: int) -> None:
    if sock.type == socket.SOCK_STREAM:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    address: Any = socket.getaddrinfo(host, port)[0][4] if "%" in host else (host, port)
    sock.bind(address)
    if sock.type == socket.SOCK_STREAM:
        sock.listen(BACKLOG)
    sock.setblocking(False)


def prepare_for_queries(sock: socket.socket) -> None:
    """Let a UDP socket queue many datagrams, and report their destinations if it has a wildcard address."""
    if sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) < DATAGRAM_BUFFER_BYTES:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, DATAGRAM_BUFFER_BYTES)
    ip = sock.getsockname()[0]
    if ip == "::":
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    elif ip == ANY_IPV4:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)


class Owner(NamedTuple):
    """The names or IDs of a file's user and group. An empty one stays as it is."""

    user: str = ""
    group: str = ""


OWN_USER = Owner()


def unix_socket(path: Path, mode: int, owner: Owner = OWN_USER) -> socket.socket:
    """Return a new listening Unix socket. Its file appears only once it has these permissions. Raises OSError."""
    temporary = path.with_name(f"{path.name}.new")
    temporary.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(socket_address(temporary))
        temporary.chmod(mode)
        if owner != OWN_USER:
            _change_owner(temporary, owner)
        sock.listen(BACKLOG)
        temporary.replace(path)
        return sock.dup()


def _change_owner(path: Path, owner: Owner) -> None:
    user, group = (int(name) if name.isdecimal() else name or -1 for name in owner)
    try:
        shutil.chown(path, user, group)
    except (LookupError, OverflowError, OSError) as error:
        path.unlink()
        raise OSError(f"the socket {path.with_suffix('')} cannot be given to {':'.join(owner)}: {error}") from None
