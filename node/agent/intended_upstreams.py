"""The upstreams of an Envoy in transparent mode, which cannot ask for them on demand.

As in Consul, it gets one for each service that intentions allow it to call, and for each that it declares.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from node.agent.transparent import Configure, Entry, TransparentFeed
from node.agent.views import View
from proxy.authz import compile_policy
from raftstate.model.catalog import ServiceProxy
from raftstate.model.identity import Identity
from raftstate.model.intention import DENY, Intention
from raftstate.model.sidecar import SidecarUpstream
from raftstate.model.transparent import MeshService, TransparentConfig, upstream_name


def intended_upstreams(
    proxy: ServiceProxy, services: Iterable[MeshService], intentions: Sequence[Intention], default_allow: bool
) -> Iterator[str]:
    """Yield the names of a proxy's upstreams. Those of explicitly named services come first. Pure."""
    source = Identity(proxy.destination_service_name, proxy.destination_service_id)
    policy = compile_policy(intentions, default_allow)
    declared = {upstream.destination_name for upstream in proxy.upstreams}
    by_instance = {row.destination_service for row in intentions if row.action != DENY}
    named = declared | by_instance | {row.destination_name for row in intentions}
    for service in sorted(services, key=lambda item: (item.name not in named, item.name)):
        name = service.name
        if name in declared or name in by_instance or policy.decide(source, name, "").allowed:
            yield upstream_name(name)
            yield from (upstream_name(name, instance.id) for instance in service.instances)


class IntendedUpstreamsFeed(TransparentFeed):
    """Derives the upstreams from intentions."""

    _intentions: View | None = None
    _inputs: tuple[object, ...] = ()
    _is_known = False
    """Whether ``wanted`` reflects the intentions."""

    def config(
        self, proxy: ServiceProxy, defaults: Entry, proxy_defaults: Entry, mesh: Entry
    ) -> TransparentConfig | None:
        """Return the section, and select the upstreams for it."""
        config = super().config(proxy, defaults, proxy_defaults, mesh)
        self._is_known = config is not None
        if config is None or not config.outbound_port:
            return config
        if self._intentions is None:
            match = {"by": "source", "name": proxy.destination_service_name, "instance": proxy.destination_service_id}
            self._intentions = self._view_set.acquire("intentions.match", match)
        if not self._intentions.is_loaded:
            self._is_known = False
            return None
        inputs = proxy, config.services, self._intentions.typed(Intention), self._options.default_allow
        if inputs != self._inputs:
            self._inputs = inputs
            self.want(intended_upstreams(*inputs))
        return config

    def upstreams(
        self, proxy: ServiceProxy, configure: Configure, inputs: object = None
    ) -> Sequence[SidecarUpstream | None]:
        """Return the upstreams, or None unless all are known: Envoy would close an omitted one's connections."""
        known = super().upstreams(proxy, configure, inputs)
        expected = len(self.wanted) if self._addresses is not None else 0
        return known if self._is_known and len(known) == expected else [None]
