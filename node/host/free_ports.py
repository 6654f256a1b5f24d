"""Checks whether a local port can be bound."""

import socket

from node.host.sockets import bound_socket


def socket_types(*, udp: bool) -> tuple[socket.SocketKind, ...]:
    """Return the socket types that a port needs: TCP, and UDP if it is used too."""
    return (socket.SOCK_STREAM, socket.SOCK_DGRAM) if udp else (socket.SOCK_STREAM,)


def bind_error(address: str, port: int, kind: socket.SocketKind) -> int:
    """Return the errno of an attempt to bind, or 0 on success."""
    try:
        bound_socket(address, port, kind).close()
    except OSError as error:
        return error.errno or -1
    return 0


def is_free(address: str, port: int, *, udp: bool = False) -> bool:
    """Whether a port can be bound."""
    return not any(bind_error(address, port, kind) for kind in socket_types(udp=udp))
