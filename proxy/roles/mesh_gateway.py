"""The mesh gateway role.

Outbound: local sidecar -> gateway -> a gateway of the other cluster
Inbound:  remote sidecar or gateway -> gateway -> the destination's sidecar
"""

from collections import Counter
from typing import override

from proxy.config import configuration as sections
from proxy.listeners.port import Port
from proxy.mesh_gateway.listener import GatewayListener
from proxy.mesh_gateway.reverse import ControlClients, ControlServer, close_untrusted
from proxy.roles.context import ProxyContext
from proxy.roles.report import ProxyReport
from proxy.roles.role import Role
from raftstate.model.proxy.observations import ClusterRelay, ProxyObservations, RelayState
from raftstate.model.proxy.request_tests import MirrorCounts
from raftstate.model.rows.mesh_gateway import GatewayCluster
from raftstate.model.values.address import host_port

SOCKET_KIND = "mesh-gateway"
_TRUST_SECTIONS = {sections.MESH_GATEWAY, sections.TLS, sections.REVOCATIONS}


class MeshGatewayRole(Role):
    """Relays mTLS connections between clusters, by their SNI."""

    def __init__(self, context: ProxyContext) -> None:
        self._context = context
        config, poller, tasks = context.config, context.poller, context.tasks
        self._server = ControlServer(config, poller, tasks)
        self._listener = GatewayListener(config, poller, tasks, context.metrics, self._server)
        self._clients = ControlClients(config, poller, tasks, self._listener.accept_inbound)
        self._ports: list[Port] = []
        self._draining = False

    def bind(self) -> None:
        """Bind the gateway's ports, if this proxy is a mesh gateway. Raises :class:`PortUnavailable`."""
        context = self._context
        sockets = {}
        for host, number in context.options.mesh_gateway_addresses:
            name = host_port(host, number)
            sockets[name] = context.sockets.bind(SOCKET_KIND, name, host, number)
            self._ports.append(Port(sockets[name], context.poller))
            self._ports[-1].assign(self._listener.accept)
        if sockets:
            context.sockets.keep(SOCKET_KIND, sockets)
            context.metrics.gauges["lictor_mesh_gateway_connections_active"] = lambda: self._listener.active().items()
            context.metrics.gauges["lictor_mesh_gateway_control_connections"] = lambda: [
                ((("cluster", cluster),), count) for cluster, count in self._control_counts().items()
            ]

    @property
    def live_calls(self) -> int:
        """The number of relayed connections. Each may carry many calls."""
        return self._listener.connection_count

    @override
    def apply(self, changed: set[str]) -> None:
        config = self._context.config
        if not (self._ports and config.ready and config.mesh_gateway.is_known) or self._draining:
            return
        for port in self._ports:
            port.serve()
        if changed & _TRUST_SECTIONS:
            close_untrusted(self._server.connections | self._clients.connections, config)
        self._clients.update(serving=config.registered)

    @override
    def tick(self, now: float, *, sweep: bool) -> None:
        pass

    @override
    def report(self) -> ProxyReport:
        if not self._ports:
            return ProxyReport()
        clusters = tuple(map(self._describe, self._context.config.mesh_gateway.clusters.values()))
        observations = ProxyObservations(relay=RelayState(self.live_calls, clusters))
        return ProxyReport(mesh_connections=self.live_calls, observations=observations)

    def _control_counts(self) -> Counter[str]:
        return Counter(item.cluster for item in self._server.connections | self._clients.connections)

    def _describe(self, cluster: GatewayCluster) -> ClusterRelay:
        name, gateways = cluster.cluster, cluster.gateways or ()
        healthy, controls = sum(gateway.healthy for gateway in gateways), self._control_counts()[name]
        if not (cluster.dialable or cluster.dials_us):
            problem = "neither cluster is dialable"
        elif not cluster.dialable and not controls:
            problem = "it is behind NAT, and none of its mesh gateways has a control connection to this one"
        elif gateways and not healthy:
            problem = "none of its mesh gateways is healthy"
        else:
            problem = "" if controls else self._clients.error(name)
            problem = problem or self._listener.dial_error(name, has_control=controls > 0)
        connections = self._listener.active()[(("direction", "outbound"), ("destination", name))]
        return ClusterRelay(name, len(gateways), healthy, not cluster.dialable, controls, connections, problem)

    @override
    def mirrored(self) -> tuple[MirrorCounts, ...]:
        return ()

    @override
    def drain(self) -> None:
        self._draining = True
        for port in self._ports:
            port.close()
        self._server.close()
        self._clients.update(serving=False)

    @override
    async def close(self) -> None:
        self.drain()
        self._listener.close()
