"""Delivers a simulated partition of hosts (`raftstate.model.proxy.host_partition`) to this node's proxies."""

from collections.abc import Callable, Iterable, Iterator

from node.agent.local import LocalService, LocalState
from node.agent.proxy_config.feed import SidecarFeed
from node.agent.streams.connected import ConnectedSidecar, ConnectedSidecars
from raftstate.model.proxy.host_partition import PartitionedProxy
from raftstate.model.rows.catalog import KIND_MESH_GATEWAY, PASSING


class ProxyPartition:
    """``feeds`` returns the open streams, including those of processes that are draining."""

    def __init__(
        self, local: LocalState, connected: ConnectedSidecars, feeds: Callable[[], Iterable[SidecarFeed]]
    ) -> None:
        self._local = local
        self._connected = connected
        self._feeds = feeds
        self._peers: tuple[str, ...] | None = None
        """None until it is first set, so that proxies keep their partition while their agent restarts."""

    def set(self, peers: tuple[str, ...]) -> None:
        """Cut the proxies off from exactly these nodes."""
        self._peers = peers
        for feed in self._feeds():
            self.apply_to(feed)

    def apply_to(self, feed: SidecarFeed) -> None:
        """Send the partition on a stream."""
        if self._peers is not None and not feed.proxy.capabilities.is_envoy:
            feed.cut_off = self._peers
            feed.refresh()

    def proxies(self) -> Iterator[PartitionedProxy]:
        """Yield whatever makes or accepts mesh calls on this node."""
        for sidecar in self._connected.values():
            feed = sidecar.feed
            is_current = feed.sent.by_name.get("cut_off") == feed.cut_off and feed.is_current(sidecar.applied)
            pid = int(sidecar.owner.pid) if sidecar.owner.pid.isdecimal() else 0
            yield PartitionedProxy(sidecar.instance, pid, _problem(sidecar), is_current)
        for service in self._local.services.values():
            if service.row.connect_native:
                yield PartitionedProxy(service.row.id, 0, "it is Connect-native, so it has no proxy", False)
            elif service.row.proxy is not None and self._runs_without_stream(service):
                instance = service.row.proxy.destination_service_id or service.row.id
                yield PartitionedProxy(instance, 0, "its proxy is not Lictor's", False)

    def _runs_without_stream(self, proxy: LocalService) -> bool:
        rows = [check.row for check in self._local.checks.values() if check.row.service_id == proxy.row.id]
        statuses = {row.status for row in rows if row.type != "alias"}
        return proxy.origin.facts is None and proxy.row.id not in self._connected and statuses == {PASSING}


def _problem(sidecar: ConnectedSidecar) -> str:
    proxy = sidecar.feed.proxy
    if sidecar.owner.is_envoy:
        return "its proxy is Envoy"
    if proxy.gateway == KIND_MESH_GATEWAY:
        return "it is a mesh gateway"
    return ""
