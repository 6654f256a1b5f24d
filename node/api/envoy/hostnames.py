"""Resolves the hostnames among an Envoy's endpoints, because EDS accepts only IP addresses.

Envoy's DNS clusters would not do: one cluster cannot mix them with EDS, and is replaced whenever an instance changes.
As in the built-in sidecar, a hostname is one endpoint, whose addresses are tried in turn (Happy Eyeballs).
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import asdict, replace

from node.jobs import AgentJob
from node.tasks import Tasks
from proxy.net.jobs import rounds
from proxy.net.resolver import NameNotFound, resolve_with_ttl
from proxy.net.tcp import numeric_address
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.values.address import host_port

log = logging.getLogger("lictor.xds")

REFRESH_MIN_S = 5.0
REFRESH_MAX_S = 30.0
"""Bounds on the TTL of a DNS answer."""
HOSTNAMES_MAX = 1000
ADDRESSES_MAX = 8
CONCURRENT_LOOKUPS_MAX = 16
HOSTNAME_CHARS_MAX = 254


class Lookup(NamedTuple):
    """A hostname's addresses, or why it has none."""

    addresses: tuple[str, ...] = ()
    error: str = ""


Lookups = Mapping[str, Lookup]
"""By hostname."""


class ResolvedEndpoint(Endpoint, frozen=True):
    """An endpoint whose ``address`` is the first address of its hostname."""

    other_addresses: tuple[str, ...] = ()


def other_addresses(endpoint: Endpoint) -> tuple[str, ...]:
    """Return the addresses to try after an endpoint's first."""
    return endpoint.other_addresses if isinstance(endpoint, ResolvedEndpoint) else ()


def _is_ip(host: str) -> bool:
    """Whether Envoy accepts an address. A scoped IPv6 address does not count, since it may name no interface."""
    return host.isascii() and host.isprintable() and numeric_address(host, 0) is not None


def _is_hostname(host: str) -> bool:
    return 0 < len(host) <= HOSTNAME_CHARS_MAX and ":" not in host and host.isprintable() and not _is_ip(host)


def hostnames_of(upstreams: Iterable[SidecarUpstream]) -> Iterator[str]:
    """Yield the hostnames that calls to these upstreams are dialed at."""
    for upstream in upstreams:
        paths = upstream.gateway_paths
        hosts = [host for path in paths.values() for host, _ in path.addresses]
        for group in (upstream.endpoints, *upstream.targets.values()):
            hosts += (item.address for item in group if item.cluster not in paths)
        yield from filter(_is_hostname, hosts)


def with_ip_addresses(upstream: SidecarUpstream, lookups: Lookups) -> tuple[SidecarUpstream, list[str]]:
    """Return an upstream with only the endpoints that Envoy accepts, and why each of the others is left out. Pure."""
    skipped: list[str] = []

    def usable(endpoints: Sequence[Endpoint], errors: list[str]) -> tuple[Endpoint, ...]:
        result = []
        for item in endpoints:
            lookup = lookups.get(item.address, Lookup())
            if not 0 < item.port <= 65535:
                error = "the port is invalid"
            elif _is_ip(item.address):
                result.append(item)
                continue
            elif lookup.addresses:
                first, *others = lookup.addresses
                fields = asdict(item)
                fields["address"] = first
                result.append(ResolvedEndpoint(**fields, other_addresses=tuple(others)))
                continue
            elif _is_hostname(item.address):
                error = lookup.error or "the hostname is not resolved yet"
            else:
                error = "Envoy needs a hostname, or an IP address without a zone"
            errors.append(f"{host_port(item.address[:HOSTNAME_CHARS_MAX], item.port)!a}: {error}")
        return tuple(result)

    resolved = replace(
        upstream,
        endpoints=usable(upstream.endpoints, skipped),
        targets={id: usable(group, skipped) for id, group in upstream.targets.items()},
        deregistered=usable(upstream.deregistered, []),
    )
    return resolved, skipped


class Hostnames:
    """Keeps the addresses of one Envoy's hostnames current. ``changed`` is called when ``lookups`` has changed."""

    def __init__(self, changed: Callable[[], None]) -> None:
        self.lookups: dict[str, Lookup] = {}
        self._changed = changed
        self._tasks = Tasks("xds hostnames")
        self._watches: dict[str, asyncio.Task[None]] = {}
        self._slots = asyncio.Semaphore(CONCURRENT_LOOKUPS_MAX)

    async def watch(self, hostnames: Iterable[str], wait_s: float) -> None:
        """Watch exactly these hostnames, and wait up to ``wait_s`` for the first lookups of the new ones."""
        wanted = set(list(dict.fromkeys(hostnames))[:HOSTNAMES_MAX])
        # Those that are dropped now stay until the next call, to identify the instances that were just deregistered.
        self.lookups = {host: item for host, item in self.lookups.items() if host in self._watches}
        for host in self._watches.keys() - wanted:
            self._watches.pop(host).cancel()
        first_lookups = {host: asyncio.get_running_loop().create_future() for host in wanted - self._watches.keys()}
        for host, done in first_lookups.items():
            self._watches[host] = self._tasks.start_job(AgentJob.ENVOY_HOSTNAME, partial(self._refresh, host, done))
        if first_lookups:
            await asyncio.wait(first_lookups.values(), timeout=wait_s)

    async def _refresh(self, host: str, first_lookup: asyncio.Future[None]) -> None:
        for _ in rounds():
            before = self.lookups.get(host, Lookup())
            async with self._slots:
                lookup, ttl_s = await _look_up(host, before.addresses)
            if lookup != before:
                if lookup.error and lookup.addresses:
                    log.warning("cannot resolve %a for Envoy, keeping its last addresses: %s", host, lookup.error)
                self.lookups[host] = lookup
                self._changed()
            if not first_lookup.done():
                first_lookup.set_result(None)
            await asyncio.sleep(min(max(ttl_s, REFRESH_MIN_S), REFRESH_MAX_S))

    async def close(self) -> None:
        """Stop all lookups."""
        await self._tasks.close()


async def _look_up(host: str, previous: tuple[str, ...]) -> tuple[Lookup, float]:
    """Return a hostname's addresses and their TTL. The previous addresses stay in use while DNS is unreachable."""
    try:
        answer, ttl_s = await resolve_with_ttl(host, 0)
    except OSError as error:
        return Lookup(() if isinstance(error, NameNotFound) else previous, error.strerror or str(error)), 0.0
    current = [str(address[0]) for _, address in answer]
    # Keep the order, which DNS servers rotate: Envoy replaces an endpoint whose list of addresses changes.
    addresses = dict.fromkeys(item for item in (*previous, *current) if item in current and _is_ip(item))
    return Lookup(tuple(addresses)[:ADDRESSES_MAX], "" if addresses else "it has no usable address"), ttl_s
