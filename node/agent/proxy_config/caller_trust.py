"""Which callers a sidecar can trust with claim headers and ``X-Forwarded-For``.

The servers compile this from all gateways and routes, and an agent's sidecars share one view of the result. The agent
reads that view itself, so it does not depend on a sidecar's ACL token.
"""

from collections.abc import Mapping, Sequence
from operator import attrgetter

from msgspec.structs import replace

from node.backend.state_reads.live_views import ViewSet
from raftstate.model.proxy.external import ExternalService
from raftstate.model.proxy.gateway_trust import EVERY_SERVICE, TrustRow
from raftstate.model.proxy.sidecar import CallerTrust, TrustedGateway


class CallerTrustFeed:
    """Tracks the trusted callers of one sidecar or gateway."""

    def __init__(self, service: str, datacenter: str, view_set: ViewSet, *, is_ingress: bool) -> None:
        self._service = service.lower()
        self._is_ingress = is_ingress
        self._view = view_set.acquire("gateway.trust", {"datacenter": datacenter})
        self._rows: Mapping[str, TrustRow] = {}
        self._external: Sequence[ExternalService] = ()
        self._trust: CallerTrust | None = None

    @property
    def is_loaded(self) -> bool:
        """Whether a server has responded."""
        return self._view.is_loaded

    def current(self, external: Sequence[ExternalService]) -> CallerTrust | None:
        """Return the trusted callers; None until a server has sent them.

        ``external``: the services of a terminating gateway.
        """
        rows = self._view.by_key(TrustRow)
        if EVERY_SERVICE in rows and (rows is not self._rows or external is not self._external):
            self._rows = rows
            self._external = external
            names = sorted(rows.keys() & map(str.lower, map(attrgetter("name"), external)))
            own = (_ingress_trust if self._is_ingress else _caller_trust)(self._service, rows)
            self._trust = replace(own, external={name: _caller_trust(name, rows) for name in names})
        return self._trust


def _caller_trust(service: str, rows: Mapping[str, TrustRow]) -> CallerTrust:
    gateways = rows[EVERY_SERVICE].gateways
    if (row := rows.get(service)) is None:
        return CallerTrust(gateways)
    trusted = {name: TrustedGateway(name) for name in row.forwarders}
    trusted |= {gateway.name.lower(): gateway for gateway in gateways if gateway.name not in row.tcp_gateways}
    return CallerTrust(tuple(trusted.values()), row.claim_headers)


def _ingress_trust(gateway: str, rows: Mapping[str, TrustRow]) -> CallerTrust:
    """Add the claim headers that sidecars accept from this gateway.

    It must strip them even if it lacks their providers or routes, as after a start from an incomplete cache.
    """
    trust = _caller_trust(gateway, rows)
    own = (
        name for item in rows[EVERY_SERVICE].gateways if item.name.lower() == gateway for name in item.claim_headers
    )
    return replace(trust, claim_headers=tuple(dict.fromkeys((*trust.claim_headers, *own))))
