"""The mesh's live traffic, and its diagnosis."""

from collections.abc import Iterator

from node.api.client.response import Response
from node.api.client.subject import LARGE_RECORD_S, Body, Params, Read, Subject, quote, switches
lazy from node.api.client.results import (
    Effect,
    ExternalNode,
    IngressRouteStatus,
    MeshNodes,
    MeshSeen,
    MeshStatus,
    MeshTokens,
    MeshTraffic,
    PortProbe,
    ServiceBreakdown,
    Why,
)


class Mesh(Subject):
    """``api.mesh``."""

    def nodes(self) -> Read[MeshNodes]:
        """Which nodes are alive, and who leads."""
        return self._read("/v1/mesh/nodes")

    def traffic(self) -> Read[MeshTraffic]:
        """The current calls, and the state of the proxies."""
        return self._read("/v1/mesh/traffic")

    def seen(self) -> Read[MeshSeen]:
        """The recorded calls of all datacenters that share this one's intentions, as they were recorded."""
        return self._read("/v1/mesh/seen", {"shared": "true", "unfolded": "true"})

    def breakdown(self, service: str) -> Read[ServiceBreakdown]:
        """The calls to a service, as its callers see them."""
        return self._read(f"/v1/mesh/breakdown/{quote(service)}")

    def tap(self, service: str, filters: Params) -> Iterator[bytes]:
        """Stream the calls to a service, as lines of JSON."""
        return self._sender.read_stream(f"/v1/mesh/tap/{quote(service)}", filters)

    def simulate(self, body: Body) -> Response[list[Effect]]:
        """Predict which recorded calls a change of intentions would block or allow."""
        return self._sender.put("/v1/mesh/simulate", body, takes_s=LARGE_RECORD_S)

    def status(self, *, fresh: bool = False, objects: bool = False) -> Read[MeshStatus]:
        """The mesh's problems; with ``objects``, also the state of each object."""
        return self._read("/v1/mesh/status", switches(fresh=fresh, objects=objects))

    def status_of(self, service: str) -> Read[MeshStatus]:
        """The problems of a service and of its calls. An agent of 0.15.0 lists those of the whole mesh."""
        return self._read("/v1/mesh/status", {"service": service})

    def why(self, params: Params) -> Read[Why]:
        """The first problem that blocks the calls between two services, or to a URL."""
        return self._read("/v1/mesh/why", params)

    def ingress_routes(self, service: str) -> Read[list[IngressRouteStatus]]:
        """The routes by which external clients reach a service."""
        return self._read(f"/v1/mesh/outside/{quote(service)}")

    def port_probes(self) -> Read[list[PortProbe]]:
        """Test connections from other hosts to this agent's sidecars."""
        return self._read("/v1/mesh/ports")

    def external_nodes(self) -> Read[list[ExternalNode]]:
        """The nodes without an agent, and who runs their checks."""
        return self._read("/v1/mesh/external")

    def token_users(self) -> Read[MeshTokens]:
        """What depends on each ACL token."""
        return self._read("/v1/mesh/tokens")
