"""Tests whether datagrams reach an agent's DNS port, and its replies return."""

import asyncio
import errno
import socket

QUERY = b"\0\0\0\0\0\1" + bytes(6)
"""A header without its question. The agent replies at once, without the servers, and counts no query."""
ATTEMPTS = 10
PAUSE_S = 0.1
_BLOCKED = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EACCES, errno.EPERM)
"""The errors that firewall rules produce."""


async def dns_port_error(ip: str, port: int) -> str:
    """Return why a UDP port does not reply; empty if it does, or if this process cannot test it.

    It counts attempts instead of time. So an agent that tests itself is not misled by a stall of its event loop.
    """
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.connect((ip, port))
            for _ in range(ATTEMPTS):
                sock.send(QUERY)
                await asyncio.sleep(PAUSE_S)
                if _has_reply(sock):
                    return ""
    except OSError as error:
        return str(error.strerror) if error.errno in _BLOCKED else ""
    return "no reply"


def _has_reply(sock: socket.socket) -> bool:
    try:
        sock.recv(512)
    except BlockingIOError:
        return False
    return True
