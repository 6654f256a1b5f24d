"""Converts the instances in a service health view to endpoints for sidecars, once per change."""

from collections.abc import Iterable
from operator import itemgetter
from typing import Any, NamedTuple

import msgspec

from node.backend.selection.named_ports import PortLists, port_lists
from node.backend.selection.proxy_settings import endpoint_of, endpoint_sort_key, other_spellings, selector
from node.backend.selection.wan_addresses import translate_instance
from node.backend.state_reads.live_views import View
from raftstate.model.proxy.plan import Target
from raftstate.model.proxy.protocol import protocol_of
from raftstate.model.proxy.sidecar import Endpoint, Instances, Key, key_of
from raftstate.model.rows.catalog import InstanceHealth
from raftstate.model.values.clusters import federated_datacenter

ALL_INSTANCES = Target("", "")
"""All instances of a service."""


class _Instance(NamedTuple):
    """A converted instance, with its sort and lookup keys."""

    sort_key: tuple[str, str, int]
    key: Key
    endpoint: Endpoint
    protocol: str | None
    """The registered protocol; None if the instance has no sidecar."""


_sort_key, _key, _endpoint, _protocol = map(itemgetter, range(4))


def _instances(view: View, target: Target = ALL_INSTANCES, uses_failing: bool = False) -> list[_Instance]:
    """Return the instances in a view that belong to a target. Unchanged instances keep their object identity.

    Raises :class:`raftstate.model.values.filter.BadFilter`.
    """
    matches = selector(target)
    rows = view.by_key(InstanceHealth)
    destination = str(view.params.get("service", ""))

    def convert(key: str, _: Any) -> _Instance | None:
        row = rows[key]
        if not matches(row):
            return None
        if view.cluster:
            endpoint = _remote_endpoint(row, target, destination, view.cluster, uses_failing)
        else:
            endpoint = endpoint_of(row, target, destination, uses_failing=uses_failing)
        proxy = row.service.proxy
        protocol = protocol_of(proxy.config) if proxy is not None else None
        return _Instance(endpoint_sort_key(endpoint), key_of(endpoint), endpoint, protocol)

    name = ("instances", target.subset_filter, target.only_passing, target.port, uses_failing)
    return view.memo(name, lambda: [item for item in view.mapped(name, convert).values() if item is not None])


def instances_query(cluster: str) -> str:
    """Return the query for the mesh endpoints of a service in a cluster."""
    return "link.instances" if federated_datacenter(cluster) else "health.connect"


def _remote_endpoint(
    row: InstanceHealth, target: Target, destination: str, cluster: str, uses_failing: bool = False
) -> Endpoint:
    """Return an endpoint at its WAN address. It has no zone, because zones belong to one cluster."""
    endpoint = endpoint_of(translate_instance(row), target, destination, uses_failing=uses_failing)
    return msgspec.structs.replace(endpoint, cluster=cluster, zone="")


def remote_endpoints(rows: Iterable[InstanceHealth], target: Target) -> list[tuple[InstanceHealth, Endpoint]]:
    """Return the instances of a target in a linked cluster, each with its endpoint. Raises BadFilter."""
    matching = filter(selector(target), rows)
    return [(row, _remote_endpoint(row, target, target.service, target.cluster)) for row in matching]


def endpoints_in(view: View, target: Target = ALL_INSTANCES, *, uses_failing: bool = False) -> tuple[Endpoint, ...]:
    """Return a target's endpoints in the order in which they are sent to sidecars. Raises BadFilter."""
    return view.memo(
        ("endpoints", target.subset_filter, target.only_passing, target.port, uses_failing),
        lambda: tuple(map(_endpoint, sorted(_instances(view, target, uses_failing), key=_sort_key))),
    )


def called_endpoints(view: View, target: Target, *, uses_failing: bool) -> tuple[Endpoint, ...]:
    """Like `endpoints_in`, without the instances of `other_spellings`. Raises BadFilter."""
    endpoints = endpoints_in(view, target, uses_failing=uses_failing)
    service = str(view.params.get("service", ""))
    others = view.memo(
        "other spellings", lambda: other_spellings((item.endpoint.service for item in _instances(view)), service)
    )
    return tuple(item for item in endpoints if item.service not in others) if others else endpoints


def instances_by_key(view: View) -> Instances:
    """Return the instances in a view by their keys."""

    def keyed() -> Instances:
        instances = _instances(view)
        return dict(zip(map(_key, instances), map(_endpoint, instances), strict=True))

    return view.memo("by key", keyed)


def declared_ports(view: View) -> PortLists:
    """Return the lists of named ports that the instances in a view declare."""
    return view.memo("ports", lambda: port_lists(endpoints_in(view)))


def registered_protocol(view: View) -> str:
    """Return the protocol that all instances of an upstream have registered, or ``""``."""
    protocols = view.memo("protocols", lambda: set(map(_protocol, _instances(view))) - {None})
    return str(*protocols) if len(protocols) == 1 else ""
