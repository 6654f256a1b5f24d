"""Resolves check targets. Checks of external nodes may not connect to internal addresses (SSRF protection)."""

import socket
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from proxy.net.happy_eyeballs import ATTEMPT_DELAY_S, interleave, race
from raftstate import lookups
from raftstate.model.values.address import is_ip
from raftstate.model.values.internal_address import internal_address_kind


class InternalAddressError(OSError):
    """The host resolves only to internal addresses. The message gives details."""


Resolve = Callable[[str], Awaitable[list[str]]]
"""Returns the addresses to try for a host, in order. Raises OSError."""


async def all_addresses(host: str) -> list[str]:
    """Return all of a host's addresses. Raises OSError."""
    if is_ip(host):
        return [host]
    return list(dict.fromkeys(str(address[0]) for _, address in await lookups.resolve(host)))


async def external_addresses(host: str) -> list[str]:
    """Return a host's non-internal addresses. Raises InternalAddressError if it has none, or OSError."""
    addresses = await all_addresses(host)
    allowed = [address for address in addresses if not internal_address_kind(address)]
    if addresses and not allowed:
        prefix = "" if host == addresses[0] else f"{host[:300]} resolves to "
        raise InternalAddressError(
            f"{prefix}{addresses[0]}, {internal_address_kind(addresses[0])}: "
            'agents only check such addresses with external_checks = "local"'
        )
    return allowed


async def connect_first[T](
    resolve: Resolve,
    host: str,
    connect: Callable[[str], Coroutine[Any, Any, T]],
    discard: Callable[[T], None] = lambda _: None,
) -> T:
    """Call ``connect`` on the resolved addresses, staggered, and return the first success. Raises OSError.

    ``discard`` gets the results of other attempts that have succeeded too.
    """
    addresses = await resolve(host)
    if len(addresses) == 1:
        return await connect(addresses[0])
    ordered = interleave([(family_of(address), (address,)) for address in addresses])
    return await race((connect(address[0]) for _, address in ordered), ATTEMPT_DELAY_S, discard)


def family_of(ip: str) -> int:
    """Return the socket family of an IP address."""
    return socket.AF_INET6 if ":" in ip else socket.AF_INET
