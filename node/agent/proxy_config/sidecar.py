"""The configuration of a sidecar: the common part, transparent mode and permissive mTLS."""

import logging
from typing import override

from msgspec.structs import replace

from node.agent.proxy_config.builder import ConfigBuilder, KindPart
from node.agent.proxy_config.envoy_limits import on_demand_for_envoy
from node.agent.proxy_config.external_authz import local_upstreams, mesh_upstreams
from node.agent.proxy_config.intended_upstreams import IntendedUpstreamsFeed
from node.agent.proxy_config.leaf import LeafEntry
from node.agent.proxy_config.loops import without_loops
from node.agent.proxy_config.preloading import PreloadingFeed
from node.agent.proxy_config.transparent import TransparentFeed
from node.backend.selection.proxy_mode import with_mode
from node.backend.state_reads.live_views import View
from raftstate.entries.extensions import external_authz_of
from raftstate.entries.permissive import is_permissive
from raftstate.model.proxy.caller_address import CallerAddress
from raftstate.model.proxy.settings import ProxySettings
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.proxy.transparent import TRANSPARENT
from raftstate.model.rows.ports import ServicePort
from raftstate.model.values.address import LOOPBACK
from raftstate.model.values.pod_identity import is_pod_identity
from raftstate.model.values.pods import NAMESPACE_META, POD_UID_META

log = logging.getLogger("lictor.agent")


class SidecarBuilder(ConfigBuilder):
    """Builds the configuration of an app's sidecar."""

    transparent: TransparentFeed

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        self._pod_ports: View | None = None
        self._loop_warnings: dict[str, str] = {}
        self.transparent = self._new_transparent_feed()
        if not self.proxy.capabilities.is_envoy:
            self.transparent.want(self._views.on_demand)

    def _new_transparent_feed(self) -> TransparentFeed:
        arguments = self._options, self._view_set, self._new_feed, self._on_change, self.proxy.authorizer
        if self.proxy.capabilities.is_envoy:
            return IntendedUpstreamsFeed(*arguments)
        return PreloadingFeed(*arguments)

    @override
    def open(self, leaf: LeafEntry) -> None:
        """Acquire the views."""
        super().open(leaf)
        app = self.proxy.app()
        if isinstance(self.transparent, PreloadingFeed) and app is not None and POD_UID_META in app.meta:
            self.transparent.namespace = app.meta.get(NAMESPACE_META, "")

    @override
    def _build_kind(self, partial: bool) -> KindPart:
        proxy = self.proxy
        settings = self.proxy.settings
        upstreams = self._fixed_upstreams(partial)
        entries = self._defaults.row, self._proxy_defaults.row
        effective = replace(settings, mode=TRANSPARENT) if proxy.namespaced else settings
        transparent = self.transparent.config(effective, *entries, self._mesh.row) if self._entries_loaded else None
        self.transparent.routes.is_outdated = self._is_outdated
        inputs = self._upstream_inputs(partial)
        on_demand = self.transparent.upstreams(settings, lambda item: self._upstream(item, partial), inputs)
        if proxy.capabilities.is_envoy:
            on_demand = [item and on_demand_for_envoy(item) for item in on_demand]
        if self.transparent.wanted and not self._entries_loaded:  # the mode is not known yet
            on_demand = [None]
        return KindPart([*upstreams, *on_demand], {"transparent": transparent})

    @override
    def _app_address(self, settings: ProxySettings) -> str:
        """A pod registers its own address, so that it is called as without a sidecar. That is the source too."""
        is_pod = is_pod_identity(self.proxy.settings.destination_service_name)
        if is_pod and settings.caller_address == CallerAddress.LOOPBACK:
            return LOOPBACK
        return super()._app_address(settings)

    def _fixed_upstreams(self, partial: bool) -> list[SidecarUpstream | None]:
        """Return the declared upstreams, and those of the authorization servers."""
        port = self.proxy.settings.local_service_port
        servers = external_authz_of(self._service, self._defaults.row, self._proxy_defaults.row)
        if not (port or self._further_ports(partial)):  # it accepts no calls
            servers = ()
        self._external_authz = servers
        feeds = self._declared_upstreams() + self._authz_servers.update(mesh_upstreams(servers), port)
        return [*map(self._without_loops, self._configure(feeds, partial)), *local_upstreams(servers)]

    def _without_loops(self, upstream: SidecarUpstream | None) -> SidecarUpstream | None:
        if upstream is None or not (apps := self.proxy.apps_at_listener(upstream)):
            return upstream
        upstream, warning = without_loops(upstream, self._options.node, apps)
        if warning and warning != self._loop_warnings.get(upstream.name):
            log.warning("upstream %s of %s: %s", upstream.name, self.proxy.row.id, warning)
        self._loop_warnings[upstream.name] = warning
        return upstream

    @override
    def _uses_remote_source(self, settings: ProxySettings) -> bool:
        if setting := settings.caller_address:
            return setting != CallerAddress.LOOPBACK
        mode = with_mode(self.proxy.settings, self._defaults.row, self._proxy_defaults.row).mode
        return mode == TRANSPARENT or self.proxy.namespaced

    @override
    def _further_ports(self, partial: bool) -> tuple[ServicePort, ...] | None:
        if self._pod_ports is None:
            app = self.proxy.app()
            if app is None or POD_UID_META not in app.meta:
                return ()
            self._pod_ports = self._view_set.acquire("kubernetes.ports", {"node": app.node, "id": app.id})
        return self._pod_ports.typed(ServicePort) if self._pod_ports.is_loaded or partial else None

    @property
    @override
    def _is_permissive(self) -> bool:
        return is_permissive(self._defaults.row, self._proxy_defaults.row)

    @override
    def _plaintext_port(self) -> int:
        port = self.proxy.settings.local_service_port
        if not (port and self._is_permissive):
            return 0
        app = self.proxy.app()
        return (app.port if app is not None else 0) or port
