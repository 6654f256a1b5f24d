"""Keeps an upstream from calling an instance whose app is registered at the upstream's own listener. Pure.

That instance's sidecar would pass each call back to the listener, until the host runs out of connections.
"""

from collections.abc import Collection

from msgspec.structs import replace

from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.values.address import LOOPBACK
lazy from node.agent.local import LocalState


def apps_at_listener(local: LocalState, sidecar_id: str, upstream: SidecarUpstream) -> list[str]:
    """Return the instances at the address of a sidecar's upstream. Other network namespaces have their own ports."""
    caller = local.services.get(sidecar_id)
    if not upstream.bind_port or upstream.bind_port not in local.ports or caller is None or caller.origin.is_isolated:
        return []
    proxies = (item.row.proxy for item in local.services.values() if item.row.proxy and not item.origin.is_isolated)
    listener = _dialed(upstream.bind_address), upstream.bind_port
    return [
        proxy.destination_service_id
        for proxy in proxies
        if (_dialed(proxy.local_service_address), proxy.local_service_port) == listener
    ]


def _dialed(host: str) -> str:
    return LOOPBACK if host in ("", "localhost", "0.0.0.0") else host


def without_loops(upstream: SidecarUpstream, node: str, apps: Collection[str]) -> tuple[SidecarUpstream, str]:
    """Remove the instances ``apps`` of this node. Also return a warning if the upstream led to one of them."""

    def others(endpoints: tuple[Endpoint, ...]) -> tuple[Endpoint, ...]:
        return tuple(item for item in endpoints if item.cluster or item.node != node or item.service_id not in apps)

    safe = replace(
        upstream,
        endpoints=others(upstream.endpoints),
        targets={name: others(endpoints) for name, endpoints in upstream.targets.items()},
        loopback_port=0 if upstream.loopback_port == upstream.bind_port else upstream.loopback_port,
    )
    if safe == upstream:
        return upstream, ""
    warning = (
        f"its listener has port {upstream.bind_port}, like the application of {', '.join(apps)}, so calls to that "
        "instance would loop and are not sent. Give the upstream another local port"
    )
    has_others = safe.endpoints or any(safe.targets.values())
    return (safe if has_others else replace(safe, error=warning)), warning
