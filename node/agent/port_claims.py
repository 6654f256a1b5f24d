"""Which sidecar owns a local port that several have registered: the one that registered it first. Pure.

The agent accepts a second registration of a port, which ``lictor services add`` refuses. In a shared proxy, the
second sidecar waits for the port. In its own process, it does not start if both use the port for an upstream, and the
calling or the called services differ. If it is already running, it does not get that upstream, and its health check
warns.

These rules do not apply to sidecars that may have their own network namespace: Envoy, those with ``-transparent``,
``-container`` or ``-netns``, and separate sidecars that reach the agent from another address or through its
``http_socket``.
"""

from collections.abc import Iterator, Mapping

from raftstate.model.proxy.local_sidecars import PortClaim
from raftstate.model.proxy.settings import resolve_settings
from raftstate.model.rows.catalog import ServiceInstance

Ranks = dict[str, int]
"""By ``PortClaim.key``: the order of registration. The lowest rank owns the port."""
UNKNOWN_RANK = 0
BOUND_RANK = -1
"""For a port that a release up to 0.4.0 has saved, and for such a port once its sidecar has connected with it."""


def claims_of(row: ServiceInstance, *, is_job: bool = False) -> list[PortClaim]:
    """Return the fixed ports of a sidecar. A mesh port is omitted if the sidecar binds to another address."""
    if (proxy := row.proxy) is None:
        return []
    owner = proxy.destination_service_id, proxy.destination_service_name
    settings = resolve_settings(proxy.config)
    is_mapped = settings.bind_address or settings.bind_port
    claims = [] if is_mapped else [PortClaim(row.address, row.port, *owner)]
    claims += (PortClaim.for_upstream(item, *owner, is_job=is_job) for item in proxy.upstreams)
    return [claim for claim in claims if claim.port]


class PortClaims:
    """The ports of the sidecars in the host's network namespace, whether or not they are running."""

    def __init__(self) -> None:
        self._by_sidecar: dict[str, list[tuple[int, PortClaim]]] = {}
        self._by_port: dict[int, set[str]] = {}
        self._last_rank = 0

    def ranks(self, row: ServiceInstance, before: Mapping[str, int], *, is_bound: bool) -> Ranks:
        """Return the ranks for a registration. ``is_bound``: it comes from the process that listens on its ports."""
        self._last_rank += 1
        ranks = {claim.key: before.get(claim.key, self._last_rank) for claim in claims_of(row)}
        return {key: BOUND_RANK if is_bound and rank == UNKNOWN_RANK else rank for key, rank in ranks.items()}

    def put(
        self, row: ServiceInstance, ranks: Mapping[str, int], *, is_isolated: bool, is_job: bool = False
    ) -> Ranks:
        """Replace a sidecar's claims, and return the rank of each. An isolated one competes with no other."""
        self.drop(row.id)
        claims = [(ranks.get(claim.key, UNKNOWN_RANK), claim) for claim in claims_of(row, is_job=is_job)]
        self._last_rank = max([self._last_rank, *ranks.values()])
        if claims and not is_isolated:
            self._by_sidecar[row.id] = claims
            for _, claim in claims:
                self._by_port.setdefault(claim.port, set()).add(row.id)
        return {claim.key: rank for rank, claim in claims}

    def drop(self, sidecar_id: str) -> None:
        """Release a sidecar's ports."""
        for port in {claim.port for _, claim in self._by_sidecar.pop(sidecar_id, ())}:
            self._by_port[port].remove(sidecar_id)
            if not self._by_port[port]:
                del self._by_port[port]

    def made_by(self, sidecar_id: str) -> list[PortClaim]:
        """Return the claims of a sidecar, whether or not it owns their ports."""
        return [claim for _, claim in self._by_sidecar.get(sidecar_id, ())]

    def lost_by(self, sidecar_id: str) -> Iterator[tuple[PortClaim, PortClaim]]:
        """Yield each claim of a sidecar that another instance made earlier, with that earlier claim."""
        for rank, claim in self._by_sidecar.get(sidecar_id, ()):
            earlier = [
                (other_rank, other)
                for id in sorted(self._by_port[claim.port])
                for other_rank, other in self._by_sidecar[id]
                if other_rank < rank and other.instance != claim.instance and other.overlaps(claim)
            ]
            if earlier:
                yield claim, min(earlier, key=lambda item: item[0])[1]

    def conflict(self, sidecar_id: str) -> str:
        """Describe a port that a sidecar must leave to its owner; empty if there is none."""
        return next((owner.conflict for claim, owner in self.lost_by(sidecar_id) if owner.excludes(claim)), "")

    def owned_by(self, sidecar_id: str) -> list[PortClaim]:
        """Return the claims of a sidecar that no other made earlier."""
        lost = [claim for claim, _ in self.lost_by(sidecar_id)]
        return [claim for claim in self.made_by(sidecar_id) if claim not in lost]

    def closed_to(self, sidecar_id: str, instance: str) -> list[PortClaim]:
        """Return the ports that other instances own."""
        own = self.owned_by(sidecar_id)
        return [
            claim
            for id in self._by_sidecar
            for claim in self.owned_by(id)
            if claim.instance != instance and not any(map(claim.overlaps, own))
        ]
