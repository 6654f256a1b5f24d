"""Everything that a diagnosis is based on."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import msgspec

from node.diagnosis.problems import Mesh
from node.protocol.reports import RouteTraffic
from node.traffic.older import Entries
from raftstate.model.catalog import SIDECAR_SUFFIX, InstanceHealth
from raftstate.model.intention import ENFORCE, Intention
from raftstate.model.observations import Dependencies, ProxyObservations
from raftstate.model.sidecar import ProbeResult
from raftstate.model.wire import Wire

ListenerKey = tuple[str, str, str]
"""The node and instance of a proxy, and the name of one of its listeners or upstreams."""


class ProxyState(Wire, frozen=True):
    """A row of ``Sidecars`` in the mesh's traffic. Servers of older releases omit the fields from ``kind`` on."""

    service: str
    instance: str
    node: str
    ready: bool
    intentions: str = ENFORCE
    kind: str = ""
    observations: ProxyObservations | None = None
    dependencies: Dependencies | None = None
    reports_calls: bool = True
    connected: bool | None = None
    redirection: str = ""
    report_pending: bool = False

    @property
    def display_name(self) -> str:
        """The proxy's display name: its instance and node."""
        return f"{self.instance} on {self.node}"


def proxies_of(traffic: Mapping[str, Any]) -> list[ProxyState]:
    """Return the sidecars and gateways in the response of ``/v1/mesh/traffic``."""
    return msgspec.convert(traffic["Sidecars"], list[ProxyState])


@dataclass(frozen=True)
class PathProbe:
    """The result of a probe from one proxy to another."""

    caller: ProxyState
    callee: ProxyState
    result: ProbeResult


@dataclass(frozen=True)
class Evidence:
    """The declared and the observed state of the whole mesh."""

    mesh: Mesh
    services: frozenset[str] = frozenset()
    """The names in the catalog."""
    instances: Mapping[str, Sequence[InstanceHealth]] = field(default_factory=dict)
    """The instances of each gateway, and of each needed service for which no agent reports a sidecar."""
    mesh_endpoints: Mapping[str, Sequence[InstanceHealth]] = field(default_factory=dict)
    """The mesh endpoints of the same gateways and services."""
    intentions: Sequence[Intention] = ()
    default_allow: bool = False
    listener_probes: Mapping[ListenerKey, ProbeResult] = field(default_factory=dict)
    path_probes: Sequence[PathProbe] = ()
    upstream_probes: Mapping[ListenerKey, ProbeResult] = field(default_factory=dict)
    app_probes: Mapping[tuple[str, str], ProbeResult] = field(default_factory=dict)
    """By node and instance."""
    route_traffic: Mapping[str, Sequence[RouteTraffic]] = field(default_factory=dict)
    """By gateway. It is collected only while a gateway keeps responding with 5xx."""
    notes: Sequence[str] = ()
    """What was left out of the evidence, and why."""
    unverified: str = ""
    """Why some entries were left out although they may apply in this datacenter."""
    trusted_clusters: frozenset[str] = frozenset()
    """The linked clusters whose mesh roots are stored."""

    @property
    def entries(self) -> Entries:
        """The configuration entries."""
        return self.mesh.entries

    def lookup(self, kind: str, name: str) -> Mapping[str, Any] | None:
        """Return an entry, or None."""
        return self.entries.get((kind, name))

    @cached_property
    def proxies(self) -> list[ProxyState]:
        """All sidecars and gateways that agents report."""
        return proxies_of(self.mesh.traffic)

    @cached_property
    def _by_service(self) -> dict[str, list[ProxyState]]:
        by_service: dict[str, list[ProxyState]] = {}
        for proxy in self.proxies:
            by_service.setdefault(proxy.service, []).append(proxy)
        return by_service

    def proxies_of(self, service: str) -> Sequence[ProxyState]:
        """Return the sidecars of a service, or the instances of a gateway."""
        return self._by_service.get(service, ())

    @cached_property
    def mesh_services(self) -> frozenset[str]:
        """The services that have a sidecar. Only they match the wildcard of an ingress listener."""
        return frozenset(
            name for name in self.services if name + SIDECAR_SUFFIX in self.services or self.proxies_of(name)
        )

    def names_of(self, kinds: Iterable[str]) -> list[str]:
        """Return the names of the entries of these kinds."""
        return sorted({name for kind, name in self.entries if kind in kinds})
