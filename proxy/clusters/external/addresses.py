"""DNS resolution for one external endpoint. Hostnames that resolve to internal addresses are rejected (SSRF).

A hostname is also resolved again when none of its addresses connects. If DNS is down, the last addresses stay.
NXDOMAIN removes them.
"""

import asyncio
import errno
import logging
from collections.abc import Callable, Container, Coroutine, Iterator
from typing import Any

from proxy.clusters.external.host import ConnectedSocket
from proxy.logs.limited_log import LimitedLog
from proxy.net.happy_eyeballs import ATTEMPT_DELAY_S, dial, interleave, race
from proxy.net.reachable import probe_port
from proxy.net.resolver import NameNotFound, resolve_with_ttl
from proxy.net.tasks import Tasks
from proxy.net.tcp import Address, numeric_address
from raftstate.model.values.internal_address import Ip, internal_address_kind

log = logging.getLogger("lictor.proxy.outside")

TTL_MIN_S, TTL_MAX_S = 5.0, 300.0
"""Bounds on the TTL of a DNS answer."""
AVOID_S = 10.0
"""How long an address stays at the end of the list after a connection to it fails."""
LOG_INTERVAL_S = 300.0
LOCAL_NAMES = ("localhost", "localhost.localdomain", "ip6-localhost")
"""Names that explicitly mean this host, and so may resolve to loopback."""

MeshAddresses = Callable[[], Container[Ip]]
"""Returns the addresses of the mesh's hosts."""


class InternalAddress(OSError):
    """A hostname resolves to internal addresses only."""


class HostAddresses:
    """The addresses of one host and port. They are refreshed in the background, so only the first call waits."""

    def __init__(self, host: str, port: int, tasks: Tasks, mesh_addresses: MeshAddresses | None) -> None:
        """If ``mesh_addresses`` is None, internal addresses are allowed. This is used for hosts that are set by the
        gateway's own flags.
        """
        self.host, self.port = host, port
        literal = numeric_address(host, port)
        self.is_literal = literal is not None
        """Whether ``host`` is an IP address."""
        self.cached: list[Address] = [] if literal is None else [literal]
        """Empty while the name is unresolved, or does not exist."""
        self._tasks, self._mesh_addresses = tasks, mesh_addresses
        self._expires_at = float("-inf")
        self._rotation = 0
        self._avoid_until: dict[Address, float] = {}
        self._log = LimitedLog(log, interval_s=LOG_INTERVAL_S)
        self._query: asyncio.Task[OSError | None] | None = None

    @property
    def has_expired(self) -> bool:
        """Whether the TTL of the known addresses has expired."""
        return not self.is_literal and bool(self.cached) and asyncio.get_running_loop().time() >= self._expires_at

    def tick(self, now: float) -> None:
        """Refresh the addresses when their TTL has expired. Called every second."""
        if not self.is_literal and self.cached and now >= self._expires_at:
            self._start_query()

    async def resolve(self, *, refresh: bool = False) -> list[Address]:
        """Return the addresses. With ``refresh``, query DNS even if some are cached. Raises OSError."""
        needs_query = not self.is_literal and (refresh or not self.cached)
        if needs_query and (error := await asyncio.shield(self._start_query())) is not None:
            raise OSError(error.errno or errno.EIO, error.strerror or str(error))
        return self.cached

    async def refresh(self, wait_s: float) -> None:
        """See Host.refresh."""
        try:
            async with asyncio.timeout(wait_s):
                await self.resolve(refresh=True)
        except TimeoutError:
            if not self.cached:
                raise OSError(errno.EIO, "its DNS lookup gets no response: check this host's DNS server") from None

    async def probe(self) -> None:
        """Check that a known address accepts connections. Raises OSError; has no timeout."""
        attempts = (probe_port(str(address[0]), self.port) for _, address in interleave(self.cached))
        await race(attempts, ATTEMPT_DELAY_S, lambda _: None)

    def staleness_check(self, connected: ConnectedSocket) -> Callable[[], bool]:
        """Return a function that tells whether DNS no longer lists the address of a new connection.

        The connection is compared only with DNS answers received after it was made, because some names resolve
        differently on every query.
        """
        answer, address = self.cached, connected.address
        return lambda: self.cached is not answer and address not in self.cached

    def _start_query(self) -> asyncio.Task[OSError | None]:
        if self._query is None or self._query.done():
            self._query = self._tasks.spawn(self._look_up())
        return self._query

    async def _look_up(self) -> OSError | None:
        """Query DNS, and return the error, if any. If DNS is unreachable, the cached addresses stay in use."""
        ttl_s = 0.0
        try:
            addresses, ttl_s = await resolve_with_ttl(self.host, self.port)
            self.cached = self._external_only(addresses)
        except (NameNotFound, InternalAddress) as error:
            self.cached = []
            return error
        except OSError as error:
            if self.cached:
                self._log.warning("", f"cannot resolve {self.host}, keeping its last addresses: {error}")
            return error
        finally:
            self._expires_at = asyncio.get_running_loop().time() + min(max(ttl_s, TTL_MIN_S), TTL_MAX_S)
        return None

    def _external_only(self, addresses: list[Address]) -> list[Address]:
        """Return the addresses that are not internal. Raises :class:`InternalAddress` if there is none."""
        if self._mesh_addresses is None or self.host.lower().rstrip(".") in LOCAL_NAMES:
            return addresses
        mesh = self._mesh_addresses()
        kinds = [internal_address_kind(str(address[0]), mesh) for _, address in addresses]
        if kinds and all(kinds):
            advice = "if that is intended, register the address instead of the name"
            raise InternalAddress(errno.EACCES, f"{self.host} resolves to {addresses[0][1][0]}, {kinds[0]}: {advice}")
        return [address for address, kind in zip(addresses, kinds, strict=True) if not kind]

    async def connect(self) -> ConnectedSocket:
        """Connect to the first address that accepts. Raises OSError; has no timeout."""
        if self.is_literal:
            return await _connect(self.cached[0])
        addresses = self._ordered(await self.resolve())
        connected = await race(self._attempts(addresses), ATTEMPT_DELAY_S, ConnectedSocket.close)
        if connected.address in addresses:
            until = asyncio.get_running_loop().time() + AVOID_S
            self._avoid_until.update(dict.fromkeys(addresses[: addresses.index(connected.address)], until))
        return connected

    def _ordered(self, addresses: list[Address]) -> list[Address]:
        """Return the addresses in the order to try them: round robin, with those that failed recently last."""
        now = asyncio.get_running_loop().time()
        self._avoid_until = {address: until for address, until in self._avoid_until.items() if until > now}
        self._rotation = (self._rotation + 1) % max(len(addresses), 1)
        rotated = interleave(addresses[self._rotation :] + addresses[: self._rotation])
        return sorted(rotated, key=self._avoid_until.__contains__)

    def _attempts(self, addresses: list[Address]) -> Iterator[Coroutine[Any, Any, ConnectedSocket]]:
        yield from map(_connect, addresses)
        yield self._connect_to_new(addresses)

    async def _connect_to_new(self, tried_addresses: list[Address]) -> ConnectedSocket:
        """Resolve the name again and try its new addresses: the server may have failed over within the TTL."""
        new_addresses = [address for address in await self.resolve(refresh=True) if address not in tried_addresses]
        return await race(map(_connect, interleave(new_addresses)), ATTEMPT_DELAY_S, ConnectedSocket.close)


async def _connect(address: Address) -> ConnectedSocket:
    return ConnectedSocket(await dial(address), address)
