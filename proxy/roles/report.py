"""The status of a proxy, as a value that can be merged across roles and worker processes. Pure."""

from collections.abc import Sequence

import msgspec

from proxy.admission import callers
from raftstate.model.proxy.external import ExternalState
from raftstate.model.proxy.observations import ProxyObservations, merged_observations
from raftstate.model.proxy.permissive import PlaintextReport, merged_plaintext
from raftstate.model.proxy.request_tests import MirrorCounts, merged_mirror_counts
from raftstate.model.proxy.route_traffic import RouteCounts, merged_route_counts
from raftstate.model.proxy.traffic import CallerCounts, EjectedInstance
from raftstate.model.proxy.transparent import EgressCounts, merged_egress
from raftstate.model.proxy.waits import Waits, merged_waits


class ProxyReport(msgspec.Struct, frozen=True, kw_only=True):
    """What a proxy reports to its agent.

    Workers send it to a parent that may run the previous release, so the wire names must not change.
    """

    traffic: tuple[CallerCounts, ...] = ()
    """Inbound calls by caller, and outbound calls that were rejected locally."""
    ejected: tuple[EjectedInstance, ...] = msgspec.field(default=(), name="left_out")
    """Upstream instances that are ejected."""
    error: str = msgspec.field(default="", name="trouble")
    """Which parts of the configuration could not be applied, and why."""
    mirrored: tuple[MirrorCounts, ...] = msgspec.field(default=(), name="copied")
    """Outcomes of mirrored requests, by target service."""
    external: tuple[ExternalState, ...] = msgspec.field(default=(), name="outside")
    """State of a terminating gateway's external services."""
    mesh_connections: int = 0
    """Connections from other proxies."""
    observations: ProxyObservations = msgspec.field(default_factory=ProxyObservations)
    routes: tuple[RouteCounts, ...] = ()
    """The requests to an ingress gateway, by listener and route, and the outbound requests by destination."""
    egress: tuple[EgressCounts, ...] = ()
    """In transparent mode, the connections to destinations outside the mesh."""
    plaintext: PlaintextReport | None = None
    """None unless the sidecar is permissive."""
    redirection: str = ""
    """The state of the rules that redirect traffic to it."""
    waits: tuple[Waits, ...] = ()
    """The totals since the proxy started."""


def merged(reports: Sequence[ProxyReport]) -> ProxyReport:
    """Merge several reports into one: counts are summed, and duplicates are removed."""
    return ProxyReport(
        traffic=callers.merge_counts([report.traffic for report in reports]),
        ejected=tuple(
            {(item.service, item.node, item.instance): item for report in reports for item in report.ejected}.values()
        ),
        error="; ".join(dict.fromkeys(report.error for report in reports if report.error)),
        mirrored=merged_mirror_counts(item for report in reports for item in report.mirrored),
        # Every worker has the same external services.
        external=next((report.external for report in reports if report.external), ()),
        plaintext=merged_plaintext(report.plaintext for report in reports),
        redirection=next(filter(None, (report.redirection for report in reports)), ""),
        mesh_connections=sum(report.mesh_connections for report in reports),
        observations=merged_observations(report.observations for report in reports),
        routes=merged_route_counts(counts for report in reports for counts in report.routes),
        egress=merged_egress(tuple(counts for report in reports for counts in report.egress)),
        waits=merged_waits(row for report in reports for row in report.waits),
    )
