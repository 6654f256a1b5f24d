"""Resolves hostnames with the host's resolver, so that a name whose DNS server is silent delays nothing else.

``getaddrinfo`` blocks, and cannot be cancelled. Event loops run it on a few shared threads, which they join at exit.
Here each name has a daemon thread of its own, and callers that ask for the same name meanwhile share its result.
One lost packet costs the resolver seconds, so a later caller asks once more, and the first result counts for all.

Never pass a hostname to an event loop or to aiohttp's default resolver. Call `resolve` or `connect_in_turn` instead.
"""

import asyncio
import errno
import socket
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

ASK_AGAIN_AFTER_S = 0.25
HANGING_AFTER_S = 1.0
HANGING_MAX = 256
"""While more names than this hang, the lookup of a new name fails at once."""
NAMES_MAX = HANGING_MAX + 32
"""The number of names that are looked up at a time. A larger burst waits, because its names may all be healthy."""
FULL_POLL_S = 0.05

Address = tuple[int, tuple[Any, ...]]
"""An address family, and a socket address in that family's form."""


class TooManyLookups(socket.gaierror):
    """The name was not looked up. It may well exist."""


class _Lookup:
    """One or two calls of ``getaddrinfo``, of which none has returned yet."""

    def __init__(self, started_at: float) -> None:
        self.started_at = started_at
        self.is_repeated = False
        self.waiters: set[asyncio.Future[list[Address]]] = set()


class _Lookups:
    """The lookups in flight on one event loop. Only `_run` runs on another thread."""

    def __init__(self) -> None:
        self._by_name: dict[str, dict[int, _Lookup]] = {}
        """By name, and then by the flags of ``getaddrinfo``."""

    async def wait_for_room(self, name: str) -> None:
        """Return when the name may be looked up. Raises TooManyLookups."""
        while len(self._by_name) > HANGING_MAX and name not in self._by_name:
            if self._hanging_names() > HANGING_MAX:
                text = f"more than {HANGING_MAX} other names are waiting for DNS: check this host's DNS servers"
                raise TooManyLookups(socket.EAI_AGAIN, f"cannot resolve {name[:300]}, because {text}")
            if len(self._by_name) < NAMES_MAX:
                return
            await asyncio.sleep(FULL_POLL_S)

    async def addresses(self, name: str, flags: int) -> list[Address]:
        """Return the name's addresses, with port 0. Raises OSError."""
        loop = asyncio.get_running_loop()
        lookup = self._by_name.get(name, {}).get(flags)
        if lookup is None:
            lookup = _Lookup(loop.time())
            self._start(loop, name, flags, lookup)
            self._by_name.setdefault(name, {})[flags] = lookup
        elif not lookup.is_repeated and loop.time() - lookup.started_at >= ASK_AGAIN_AFTER_S:
            lookup.is_repeated = True
            with suppress(TooManyLookups):  # the first call may still return
                self._start(loop, name, flags, lookup)
        waiter: asyncio.Future[list[Address]] = loop.create_future()
        lookup.waiters.add(waiter)
        try:
            return await waiter
        finally:
            lookup.waiters.remove(waiter)

    def _hanging_names(self) -> int:
        cutoff = asyncio.get_running_loop().time() - HANGING_AFTER_S
        return sum(any(item.started_at <= cutoff for item in lookups.values()) for lookups in self._by_name.values())

    def _start(self, loop: asyncio.AbstractEventLoop, name: str, flags: int, lookup: _Lookup) -> None:
        try:
            threading.Thread(target=self._run, args=(loop, name, flags, lookup), name="lookup", daemon=True).start()
        except RuntimeError as error:  # the process is at its limit of threads
            raise TooManyLookups(socket.EAI_AGAIN, f"cannot resolve {name[:300]}: {error}") from None

    def _run(self, loop: asyncio.AbstractEventLoop, name: str, flags: int, lookup: _Lookup) -> None:
        result: list[Address] | Exception
        try:
            result = _ask_system(name, flags)
        except Exception as error:  # noqa: BLE001 - it is raised in each waiter
            result = error
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(self._finish, name, flags, lookup, result)

    def _finish(self, name: str, flags: int, lookup: _Lookup, result: list[Address] | Exception) -> None:
        if self._by_name.get(name, {}).get(flags) is not lookup:
            return  # its other call was first
        del self._by_name[name][flags]
        if not self._by_name[name]:
            del self._by_name[name]
        for waiter in lookup.waiters:
            if waiter.cancelled():
                continue
            if isinstance(result, Exception):
                waiter.set_exception(result)
            else:
                waiter.set_result(result)


_LOOKUPS: WeakKeyDictionary[asyncio.AbstractEventLoop, _Lookups] = WeakKeyDictionary()


async def resolve(host: str, port: int = 0, *, is_server: bool = False, flags: int = 0) -> list[Address]:
    """Return the addresses of a hostname or an IP address. Raises OSError, also for an invalid name; has no timeout.

    ``is_server`` marks the name of a server, or of a proxy's agent. Like ``localhost``, it is looked up however many
    other names hang. ``flags`` are those of ``getaddrinfo``.
    """
    if not 0 <= port <= 65535:
        raise OSError(errno.EINVAL, f"{port} is not a valid port")
    if family := _family_of(host):
        ip, _, zone = host.partition("%")
        if not zone:
            return [(family, (ip, port))]
        index = zone if zone.isdigit() else socket.if_nametoindex(zone)  # glibc takes names only if link-local
        addresses = _ask_system(f"{ip}%{index}", socket.AI_NUMERICHOST)
    else:
        addresses = await _look_up(host, is_server, flags)
    return [(family, (address[0], port, *address[2:])) for family, address in addresses]


async def connect_in_turn[T](host: str, connect: Callable[[str], Awaitable[T]], *, is_server: bool = False) -> T:
    """Call ``connect`` with each IP address of a host, and return the first success. Raises the last OSError."""
    if _family_of(host):
        return await connect(host)
    *others, last = await _look_up(host, is_server, 0)
    for address in others:
        with suppress(OSError):
            return await connect(ip_of(address))
    return await connect(ip_of(last))


def ip_of(address: Address) -> str:
    """Return the IP address as text, with its zone if it is a link-local IPv6 address."""
    ip, _, *ipv6_fields = address[1]
    return f"{ip}%{ipv6_fields[1]}" if ipv6_fields and ipv6_fields[1] else str(ip)


async def _look_up(name: str, is_server: bool, flags: int) -> list[Address]:
    loop = asyncio.get_running_loop()
    if (lookups := _LOOKUPS.get(loop)) is None:
        lookups = _Lookups()
        _LOOKUPS[loop] = lookups
    if not is_server and name.lower().removesuffix(".") != "localhost":
        await lookups.wait_for_room(name)
    return await lookups.addresses(name, flags)


def _family_of(host: str) -> int:
    """Return the family of an IP address, or 0 for a hostname."""
    try:
        if ":" in host:
            socket.inet_pton(socket.AF_INET6, host.partition("%")[0])
            return socket.AF_INET6
        socket.inet_pton(socket.AF_INET, host)
    except OSError, ValueError:
        return 0
    return socket.AF_INET


def _ask_system(host: str, flags: int) -> list[Address]:
    try:
        results = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=flags)
    except ValueError as error:  # user input: empty or overlong labels, for example
        raise OSError(errno.EINVAL, f"{host[:300]!r} is not a valid hostname: {error}") from error
    return [(family, address) for family, _, _, _, address in results]
