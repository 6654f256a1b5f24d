"""Selects a service's instances for DNS: nearest first, in random order, without iterating over all of them."""

import ipaddress
import random
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from dnslib import QTYPE
from msgspec.structs import replace

from node.api.dns.dual_stack import by_family, instance_tags, instance_wan_tags
from node.api.dns.message import Address, wire_name
from node.backend.fairness.scheduler import batches
from node.backend.selection.locality import Location, distance, location_of_instance
from node.backend.selection.prepared_queries import NOWHERE
from node.backend.selection.wan_addresses import translate_instance
from raftstate.model.rows.catalog import PASSING, WARNING, InstanceHealth
from raftstate.model.rows.ports import ServicePort
from raftstate.model.values.clean import bare_host

_HOST_LABELS = re.compile(r"[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63}){0,8}")


class Target(NamedTuple):
    """The endpoint of one instance."""

    address: Address
    name: bytes
    """The SRV target's labels. The queried domain is appended unless ``absolute`` is set."""
    absolute: bool
    port: int
    weight: int
    tags: frozenset[str]
    distance: int
    by_family: tuple[Address, ...] = ()
    """The addresses for A and AAAA queries, if they are not just ``address``."""
    datacenter: str = ""
    """The labels that select its cluster: ``dc1`` or ``eu.peer``."""
    node: str = ""
    instance: str = ""
    """Its ID; for a sidecar, the ID of the instance behind it."""
    speaks_mtls: bool = False
    """Whether it is a proxy or a native instance."""
    ports: tuple[ServicePort, ...] = ()


def address_of(host: str) -> Address | None:
    """Return the record for an address or host name; None if the string is neither."""
    if bare_host(host) is None:
        return None
    try:
        packed = ipaddress.ip_address(host.strip("[]")).packed
    except ValueError:
        try:
            return Address(QTYPE.CNAME, wire_name(host))
        except ValueError:
            return None
    return Address(QTYPE.A if len(packed) == 4 else QTYPE.AAAA, packed)


def target_of(
    row: InstanceHealth,
    datacenter: str,
    origin: Location,
    *,
    only_passing: bool = False,
    tags: Mapping[str, Any] | None = None,
) -> Target | None:
    """Return an instance's endpoint; None if it is critical or has no usable address.

    ``tags``: the tagged addresses for `by_family`, instead of the instance's.
    """
    status = row.status()
    usable = status == PASSING or (status == WARNING and not only_passing)
    address = address_of(row.dial_address()) if usable else None
    if address is None:
        return None
    weights = row.service.weights
    has_own_address = row.service.address and row.service.address != row.node.address
    absolute = address.kind == QTYPE.CNAME
    if absolute:
        name = address.data
    elif has_own_address or not _HOST_LABELS.fullmatch(row.node.node):
        name = address_name(address, datacenter)
    else:
        name = _labels(f"{row.node.node}.node.{datacenter}")
    addresses = by_family(address, instance_tags(row) if tags is None else tags)
    return Target(
        address,
        name,
        absolute,
        row.service.port,
        min(weights.warning if status == WARNING else weights.passing, 65535),
        frozenset(tag.lower() for tag in row.service.tags),
        distance(origin, location_of_instance(row)),
        () if addresses == (address,) else addresses,
        datacenter,
        row.node.node,
        row.service.id if row.service.proxy is None else row.service.proxy.destination_service_id,
        row.service.proxy is not None or row.service.connect_native,
        row.service.ports or (),
    )


async def tags_of(rows: Iterable[InstanceHealth]) -> frozenset[str]:
    """Return the tags of these instances, in lower case."""
    tags: set[str] = set()
    async for batch in batches(list(rows)):
        tags.update(tag.lower() for row in batch for tag in row.service.tags)
    return frozenset(tags)


def address_name(address: Address, datacenter: str) -> bytes:
    """Return the labels of the SRV target that encodes an address."""
    return _labels(f"{address.data.hex()}.addr.{datacenter}")


async def remote_instances(
    rows: Iterable[InstanceHealth], datacenter: str, *, translate: bool, only_passing: bool = False
) -> Instances:
    """Return the usable instances of another datacenter. ``translate``: use their WAN addresses."""
    targets = []
    async for batch in batches(list(rows)):
        selected = (_at_wan_address(row) if translate else (row, None) for row in batch)
        targets += [
            target_of(row, datacenter.lower(), NOWHERE, only_passing=only_passing, tags=tags)
            for row, tags in selected
        ]
    return Instances(target for target in targets if target is not None)


def _at_wan_address(row: InstanceHealth) -> tuple[InstanceHealth, Mapping[str, Any]]:
    """Return an instance with its WAN address, and its tags for `by_family`.

    The node's name resolves to the node's WAN address. So, as in Consul, the SRV target encodes the address
    (``HEX.addr``) if the instance has its own, or if the node's was translated.
    """
    translated = translate_instance(row)
    node = row.node
    if translated.service.address:
        node = replace(node, address="")
    elif node.address == node.tagged_addresses.get("wan"):  # a Consul agent may have translated it already
        node = replace(node, address=node.tagged_addresses.get("lan", ""))
    service = replace(translated.service, address=translated.dial_address())
    return replace(row, node=node, service=service), instance_wan_tags(row, translated)


def _labels(name: str) -> bytes:
    return wire_name(name)[:-1]


class Instances:
    """The instances that a response may include, grouped by distance."""

    def __init__(self, targets: Iterable[Target]) -> None:
        endpoints: dict[tuple[bytes, int], Target] = {}
        hosts: dict[bytes, Target] = {}
        self.all = tuple(targets)
        """Also those that share an address and port."""
        for target in self.all:
            endpoints.setdefault((target.name, target.port), target)
            for host in [target._replace(address=address) for address in target.by_family] or (target,):
                hosts.setdefault(host.address.data, host)
        self._endpoints = _by_distance(endpoints.values())
        self._hosts = _by_distance(hosts.values())
        self.all_have_ip = all(target.address.kind != QTYPE.CNAME for target in hosts.values())
        """Whether every instance has an IP address rather than a host name."""
        self._by_port: dict[str, Instances] = {}

    def on_port(self, name: str) -> Instances:
        """Return the instances that have a port of this name, with its number."""
        found = self._by_port.get(name) or Instances(
            target._replace(port=item.port) for target in self.all for item in target.ports if item.name == name
        )
        if found:
            self._by_port[name] = found
        return found

    def __bool__(self) -> bool:
        return bool(self._endpoints)

    def endpoints(self) -> Iterator[Target]:
        """Yield each host and port once: nearest first, and in random order at equal distance."""
        return _shuffled(self._endpoints)

    def hosts(self) -> Iterator[Target]:
        """Like `endpoints`, but yield each address only once."""
        return _shuffled(self._hosts)


def _by_distance(targets: Iterable[Target]) -> list[list[Target]]:
    groups: dict[int, list[Target]] = {}
    for target in targets:
        groups.setdefault(target.distance, []).append(target)
    return [groups[distance] for distance in sorted(groups)]


def _shuffled(groups: list[list[Target]]) -> Iterator[Target]:
    """Shuffle each group lazily (Fisher-Yates), so only the targets that are used cost time."""
    for group in groups:
        moved: dict[int, Target] = {}
        for remaining in range(len(group), 0, -1):
            chosen = int(random.random() * remaining)
            target = moved.get(chosen, group[chosen])
            moved[chosen] = moved.get(remaining - 1, group[remaining - 1])
            yield target
