"""What the keeper opens and looks up in a namespace for the sidecar: the packet log, and the app's listeners."""

import os
import socket
import struct
from contextlib import ExitStack, suppress

from proxy.net.listening import bound_addresses
from proxy.net.packets import LOGGED_BYTES
from proxy.redirect.holding import LOG_GROUP

_NETLINK_NETFILTER = 12
_REQUEST = 0x1
_ACK = 0x4
_NFLOG_CONFIG = 4 << 8 | 1
_NFULA_CFG_CMD = 1
_NFULA_CFG_MODE = 2
_BIND = 1
_COPY_PACKET = 2
_LOG_BUFFER_BYTES = 4 << 20


def packet_sockets(mark: int) -> list[socket.socket]:
    """Return the sockets of `proxy.listeners.handshakes.Handshakes`. Needs capabilities. Raises OSError."""
    with ExitStack() as cleanup:
        log = cleanup.enter_context(socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER))
        log.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _LOG_BUFFER_BYTES)
        body = struct.pack("!2xH", LOG_GROUP) + struct.pack("HHB3x", 5, _NFULA_CFG_CMD, _BIND)
        body += struct.pack("HH", 10, _NFULA_CFG_MODE) + struct.pack("!IB3x", LOGGED_BYTES, _COPY_PACKET)
        _send(log, _NFLOG_CONFIG, _ACK, body)
        if code := -struct.unpack_from("i", log.recv(4096), 16)[0]:
            raise OSError(code, os.strerror(code))
        senders = [cleanup.enter_context(socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW))]
        with suppress(OSError):  # IPv6 may be disabled
            senders.append(cleanup.enter_context(socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_RAW)))
        for sock in senders:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        cleanup.pop_all()
    return [log, *senders]


def listening_addresses(port: int) -> list[str]:
    """Return the addresses that reach the TCP listeners on a port, or on any port if it is 0. Raises OSError."""
    reached_at = {"0.0.0.0": "127.0.0.1", "::": "::1"}
    return list(dict.fromkeys(reached_at.get(address, address) for address in bound_addresses(port)))


def _send(sock: socket.socket, kind: int, flags: int, body: bytes) -> None:
    sock.send(struct.pack("IHHII", 16 + len(body), kind, _REQUEST | flags, 1, 0) + body)
