"""Resolves check targets. Checks of external nodes may not connect to internal addresses (SSRF protection)."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftstate.model.internal_address import internal_address_kind

T = TypeVar("T")


class InternalAddressError(OSError):
    """The host resolves only to internal addresses. The message gives details."""


Resolve = Callable[[str], Awaitable[list[str]]]
"""Returns the addresses to try for a host, in order. Raises OSError."""


async def no_resolution(host: str) -> list[str]:
    """Return the host unchanged, so that it is resolved on connect."""
    return [host]


async def external_addresses(host: str) -> list[str]:
    """Return a host's non-internal addresses. Raises InternalAddressError if it has none, or OSError."""
    try:
        address_infos = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except ValueError as error:  # empty or overlong labels, for example
        raise OSError(errno.EINVAL, f"{host[:300]!r} is not a valid hostname: {error}") from error
    addresses = list(dict.fromkeys(str(address[0]) for *_, address in address_infos))
    allowed = [address for address in addresses if not internal_address_kind(address)]
    if addresses and not allowed:
        prefix = "" if host == addresses[0] else f"{host[:300]} resolves to "
        raise InternalAddressError(
            f"{prefix}{addresses[0]}, {internal_address_kind(addresses[0])}: "
            'agents only check such addresses with external_checks = "local"'
        )
    return allowed


async def connect_first(resolve: Resolve, host: str, connect: Callable[[str], Awaitable[T]]) -> T:
    """Call ``connect`` on each resolved address, and return the first success. Raises OSError."""
    failure: OSError | None = None
    for address in await resolve(host):
        try:
            return await connect(address)
        except OSError as error:
            failure = failure or error
    raise failure or OSError(errno.EADDRNOTAVAIL, f"{host[:300]} does not resolve to any address")
