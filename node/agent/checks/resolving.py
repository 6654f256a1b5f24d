"""Where a check dials: the host as given, or for external nodes those of its addresses that do not lead inside."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftstate.model.internal_address import internal_address_kind

T = TypeVar("T")


class LeadsInside(OSError):
    """A host that may not be asked. Its text says why."""


Resolve = Callable[[str], Awaitable[list[str]]]
"""Returns the hosts to dial for one host, the first that answers counts. Raises OSError."""


async def as_given(host: str) -> list[str]:
    """Leave it to the connection to resolve a name."""
    return [host]


async def addresses_outside(host: str) -> list[str]:
    """Return the addresses of a host that do not lead inside. Raises LeadsInside if all do, OSError."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except ValueError as error:  # empty or overlong labels, for example
        raise OSError(errno.EINVAL, f"{host[:300]!r} is no host name: {error}") from error
    addresses = list(dict.fromkeys(str(address[0]) for *_, address in found))
    outside = [address for address in addresses if not internal_address_kind(address)]
    if addresses and not outside:
        leads = "" if host == addresses[0] else f"{host[:300]} leads to "
        raise LeadsInside(
            f"{leads}{addresses[0]}, {internal_address_kind(addresses[0])}: "
            'agents ask there with external_checks = "local" alone'
        )
    return outside


async def reach(resolve: Resolve, host: str, connect: Callable[[str], Awaitable[T]]) -> T:
    """Return what ``connect`` returns for the first of the resolved hosts that answers. Raises OSError."""
    failure: OSError | None = None
    for one in await resolve(host):
        try:
            return await connect(one)
        except OSError as error:
            failure = failure or error
    raise failure or OSError(errno.EADDRNOTAVAIL, f"{host[:300]} leads to no address")
