"""Staggered, parallel connection attempts (RFC 8305), so that an address that drops packets costs only a delay."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Coroutine, Iterable, Sequence
from itertools import zip_longest
from typing import Any, TypeVar

from proxy.net.reachable import connect_socket
from proxy.net.tcp import KEEPALIVE, Address

ATTEMPT_DELAY_S = 0.25
"""The Connection Attempt Delay that RFC 8305, section 5, recommends."""

T = TypeVar("T")


def interleave(addresses: Sequence[Address]) -> list[Address]:
    """Return the addresses with their families alternating, otherwise in order (RFC 8305, section 4)."""
    by_family: dict[int, list[Address]] = {}
    for address in addresses:
        by_family.setdefault(address[0], []).append(address)
    return [address for turn in zip_longest(*by_family.values()) for address in turn if address is not None]


async def race(attempts: Iterable[Coroutine[Any, Any, T]], delay_s: float, discard: Callable[[T], None]) -> T:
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
    sock = socket.socket(address[0], socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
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
