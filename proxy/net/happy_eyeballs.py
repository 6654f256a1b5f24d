"""Staggered, parallel connection attempts (RFC 8305), so that an address that drops packets costs only a delay."""

import asyncio
import errno
import os
import select
import socket
from collections.abc import Callable, Coroutine, Iterable, Sequence
from itertools import zip_longest
from typing import Any, Final

from raftstate.lookups import Address

ATTEMPT_DELAY_S = 0.25
"""The Connection Attempt Delay that RFC 8305, section 5, recommends."""
KEEPALIVE: Final = ((socket.TCP_KEEPIDLE, 60), (socket.TCP_KEEPINTVL, 15), (socket.TCP_KEEPCNT, 4))
"""The kernel probes a silent peer after 60 s, then every 15 s, and gives up after 4 probes: two minutes in total."""


def interleave(addresses: Sequence[Address]) -> list[Address]:
    """Return the addresses with their families alternating, otherwise in order (RFC 8305, section 4)."""
    by_family: dict[int, list[Address]] = {}
    for address in addresses:
        by_family.setdefault(address[0], []).append(address)
    return [address for turn in zip_longest(*by_family.values()) for address in turn if address is not None]


async def race[T](attempts: Iterable[Coroutine[Any, Any, T]], delay_s: float, discard: Callable[[T], None]) -> T:
    """Return the result of the first attempt that succeeds, and cancel the others.

    The next attempt is taken from ``attempts`` when one fails, or after ``delay_s``. ``discard`` gets the results of
    attempts that also succeeded. Raises the first OSError if all fail.
    """
    remaining = iter(attempts)
    running: list[asyncio.Task[T]] = []
    errors: list[OSError] = []
    try:
        while True:
            if (attempt := next(remaining, None)) is not None:
                running.append(asyncio.create_task(attempt))
            elif not running:
                raise errors[0] if errors else OSError("there is no address to connect to")
            timeout_s = None if attempt is None else delay_s
            await asyncio.wait(running, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            for task in [task for task in running if task.done()]:
                running.remove(task)
                if not isinstance(error := task.exception(), OSError):
                    return task.result()
                errors.append(error)
    finally:
        errors.clear()  # breaks a reference cycle: the raised error's traceback refers to this frame
        for task in running:
            if not task.cancel() and not task.cancelled() and task.exception() is None:
                discard(task.result())


async def dial(address: Address) -> socket.socket:
    """Return a connected socket with TCP_NODELAY and TCP keepalive. Raises OSError; has no timeout.

    Without keepalive, NAT gateways and firewalls drop an idle connection, and a vanished server goes unnoticed.
    """
    return await open_socket(_new_socket(address[0]), address)


def _new_socket(family: int) -> socket.socket:
    return socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)


async def dial_first(
    addresses: Sequence[Address], source: Callable[[int], socket.SocketType] | None = None
) -> socket.SocketType:
    """Like :func:`dial`, for the first address that accepts. ``source`` returns a new socket of an address family."""

    async def attempt(address: Address) -> socket.SocketType:
        return await open_socket((source or _new_socket)(address[0]), address)

    return await race(map(attempt, interleave(addresses)), ATTEMPT_DELAY_S, socket.SocketType.close)


async def open_socket[S: socket.SocketType](sock: S, address: Address) -> S:
    """Connect a new non-blocking socket as :func:`dial` does, and close it if that fails."""
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in KEEPALIVE:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
        await connect_socket(sock, address[1])
    except BaseException:
        sock.close()
        raise
    return sock


async def connect_socket(sock: socket.SocketType, address: Any) -> None:
    """Connect a non-blocking socket. Raises OSError with the system's error message; has no timeout."""
    code = sock.connect_ex(address)
    if code == errno.EINPROGRESS:
        # A local connection completes at once, so poll now: a busy event loop could take longer than the delayed ACK.
        poll = select.poll()
        poll.register(sock, select.POLLOUT)
        if not poll.poll(0):
            await _writable(sock)
        code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if code:
        raise OSError(code, os.strerror(code))


async def _writable(sock: socket.SocketType) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_writer(sock.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_writer(sock.fileno())
