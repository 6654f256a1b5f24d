"""Sends a pod's sidecar the upstreams that it may need, so that a first call works without the agent and servers."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import override

from msgspec.structs import replace

from node.agent.proxy_config.intended_upstreams import intended_upstreams
from node.agent.proxy_config.transparent import Entry, TransparentFeed
from node.backend.state_reads.live_views import View
from raftstate.model.proxy.transparent import ON_DEMAND_MAX, MeshService, TransparentConfig, upstream_name
from raftstate.model.rows.catalog import ServiceProxy
from raftstate.model.rows.intention import Intention
from raftstate.model.values.pod_identity import is_pod_identity


def preloaded_upstreams(services: Sequence[MeshService], intended: Collection[str], namespace: str) -> list[str]:
    """Return the upstreams for a pod in ``namespace``, the most likely first. ``intended``: what it may call. Pure.

    The table does not list all identities behind a Service. So a pod that may call one identity of a namespace gets
    all Services of that namespace.
    """
    allowed = [service for service in services if upstream_name(service.name) in intended]
    others = {route.namespace for service in allowed for route in service.routes} - {""}
    own = others & {namespace}
    names = [
        *_services_in(own, services),
        *_pods_in(own, allowed),
        *(name for service in allowed if not is_pod_identity(service.name) for name in _outside_namespaces(service)),
        *_services_in(others, services),
        *_pods_in(others, allowed),
    ]
    return list(dict.fromkeys(names))[:ON_DEMAND_MAX]


def _services_in(namespaces: Collection[str], services: Iterable[MeshService]) -> Iterator[str]:
    for service in services:
        for route in service.routes:
            if route.namespace in namespaces and not route.is_pod:
                yield route.upstream(service.name)
        if service.name.partition("_")[2] in namespaces:  # a Service's mesh name
            yield from _by_name(service)


def _pods_in(namespaces: Collection[str], services: Iterable[MeshService]) -> Iterator[str]:
    for service in services:
        yield from (route.upstream(service.name) for route in service.routes if route.namespace in namespaces)


def _outside_namespaces(service: MeshService) -> Iterator[str]:
    """Yield the upstreams of a service on hosts, or in a namespace that is not routed by Service."""
    yield from _by_name(service)
    yield from (route.upstream(service.name) for route in service.routes if not route.namespace)
    yield from (upstream_name(service.name, item.id, item.port_name) for item in service.direct)


def _by_name(service: MeshService) -> Iterator[str]:
    return (upstream_name(service.name, port=port) for port in ("", *service.ports))


class PreloadingFeed(TransparentFeed):
    """Adds the upstreams that intentions allow to those that the sidecar asks for, within the same limit."""

    namespace = ""
    """That of the sidecar's pod. Nothing is preloaded for other sidecars."""
    _intentions: View | None = None
    _inputs: tuple[object, ...] = ()
    _requested: tuple[str, ...] = ()
    _preloaded: Sequence[str] = ()

    @override
    def want(self, names: Iterable[str]) -> None:
        """Replace the upstreams that the sidecar uses."""
        self._requested = tuple(names)
        super().want((*self._requested, *self._preloaded))
        self.unused = frozenset(self._preloaded).difference(self._requested)

    @property
    @override
    def is_preloading(self) -> bool:
        """Whether the intentions or an upstream are not known yet."""
        return self._intentions is not None and (not self._intentions.is_loaded or self.has_unknown_upstreams)

    @override
    def config(
        self, proxy: ServiceProxy, defaults: Entry, proxy_defaults: Entry, mesh: Entry
    ) -> TransparentConfig | None:
        """Return the section, and select the upstreams for it."""
        config = super().config(proxy, defaults, proxy_defaults, mesh)
        if config is None or not (config.outbound_port and self.namespace):
            return config
        if self._intentions is None:
            match = {"by": "source", "name": proxy.destination_service_name, "instance": proxy.destination_service_id}
            self._intentions = self._view_set.acquire("intentions.match", match)
        inputs = proxy, config.services, self._intentions.typed(Intention), self._options.default_allow
        if self._intentions.is_loaded and inputs != self._inputs:
            self._inputs = inputs
            self._preloaded = preloaded_upstreams(config.services, set(intended_upstreams(*inputs)), self.namespace)
            self.want(self._requested)
        return replace(config, preloads=True)
