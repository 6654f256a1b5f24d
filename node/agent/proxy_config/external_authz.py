"""What external authorization adds to a proxy's configuration. Pure."""

from collections.abc import Iterable

from raftstate.model.proxy.external_authz import ExternalAuthz
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.rows.catalog import Upstream


def mesh_upstreams(servers: Iterable[ExternalAuthz]) -> list[Upstream]:
    """Return the upstreams for the servers that are mesh services."""
    by_name = {item.upstream: item for item in servers if item.service}
    return [
        Upstream(item.service, upstream_name=name, config={"protocol": item.protocol})
        for name, item in by_name.items()
    ]


def local_upstreams(servers: Iterable[ExternalAuthz]) -> list[SidecarUpstream]:
    """Return the upstreams for the servers on loopback."""
    by_name = {item.upstream: item for item in servers if not item.service}
    return [
        SidecarUpstream(
            name,
            item.server,
            bind_address="",
            bind_port=0,
            protocol=item.protocol,
            config={"protocol": item.protocol},
            loopback_address=item.address,
            loopback_port=item.port,
            authorizes=True,
        )
        for name, item in by_name.items()
    ]


def inbound_protocol(protocol: str, declared: str, servers: tuple[ExternalAuthz, ...]) -> str:
    """Return the app's protocol. A registration cannot avoid authorization by overriding the ``declared`` one."""
    if servers and protocol not in HTTP_PROTOCOLS:
        return declared or "http"
    return protocol
