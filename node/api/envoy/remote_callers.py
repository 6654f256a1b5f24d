"""Filter chains of an Envoy's mesh listener for callers from federated datacenters and peers. Pure.

Each linked cluster has chains of its own, which the SNI selects (:mod:`raftstate.model.values.caller_name`). They
trust only that cluster's roots, and have only the intentions that apply to it. The local chains trust only the local
roots. So no cluster can issue another's identities, and neither ``*`` nor a default of allow can match a peer, in
whatever order Envoy applies its resources. With one SPIFFE validator for all domains, a peer's CA could add a local
name as a second SAN, which RBAC would match.
"""

from typing import NamedTuple

from msgspec.structs import replace

from node.api.envoy.callers import CallerAccess, CallerChain, FilterChains
from node.api.envoy.grants import EVERYTHING
from node.api.envoy.snapshot import Snapshot
from raftstate.model.rows.intention import DENY, ENFORCE, Intention
from raftstate.model.rows.link import LINKS_MAX
from raftstate.model.rows.peering import PEERINGS_MAX
from raftstate.model.values.clusters import peer_of

CHAINS_PER_CLUSTER_MAX = 32
"""Services beyond this share the cluster's common chain."""
_CLUSTER_SEPARATOR = ";"
_LABEL_SEPARATOR = ":"


class RemoteChains(NamedTuple):
    """The chains for one cluster's callers, and the configuration as it applies to them."""

    snapshot: Snapshot
    chains: list[CallerChain]


def snapshots_for_callers(snapshot: Snapshot) -> dict[str, Snapshot]:
    """Return the configuration for the callers of each linked cluster that may have any, by its label."""
    result = {}
    local = CallerAccess(snapshot) if any(row.source_service for row in snapshot.intentions) else None
    for row in snapshot.linked_trust if snapshot.self.local_port else ():
        remote = snapshot.for_cluster(row.cluster)
        if remote is None:
            continue
        if peer := peer_of(row.cluster):
            intentions = tuple(
                replace(item, source_peer="") for item in snapshot.intentions if item.source_peer == peer
            )
            trust = replace(snapshot.trust, gateways=()) if snapshot.trust is not None else None
            if intentions:
                result[remote.origin] = replace(
                    remote, intentions=intentions, default_allow=False, mode=ENFORCE, trust=trust
                )
        else:
            intentions = tuple(item for item in snapshot.intentions if _applies_to_datacenters(item, local))
            result[remote.origin] = replace(remote, intentions=intentions)
    return result


def _applies_to_datacenters(intention: Intention, local: CallerAccess | None) -> bool:
    """An instance's intention may restrict an instance with that ID in another datacenter, but grants it nothing."""
    if local is None or not intention.source_service or intention.action == DENY:
        return True
    return local.permissions(intention.source_service, "") == EVERYTHING.parts


class RemoteCallers:
    """Tracks the chains of all linked clusters across configuration changes."""

    def __init__(self) -> None:
        self._snapshots: dict[str, Snapshot] = {}
        self._chains: dict[str, FilterChains] = {}
        self._resumed: set[str] = set()

    def receive(self, snapshot: Snapshot) -> dict[str, CallerAccess]:
        """Take a new snapshot; return the permissions of each cluster's callers."""
        self._snapshots = snapshots_for_callers(snapshot)
        return {origin: CallerAccess(item.enforced()) for origin, item in self._snapshots.items()}

    def update(self, access: dict[str, CallerAccess]) -> bool:
        """Update the chains. Return whether no caller has lost access since the stream that was resumed."""
        self._chains = {origin: self._chains.get(origin) or FilterChains(CHAINS_PER_CLUSTER_MAX) for origin in access}
        for origin, chains in self._chains.items():
            chains.update(access[origin], {})
        return all(origin in self._chains and self._chains[origin].access_unchanged for origin in self._resumed)

    def all(self) -> list[RemoteChains]:
        """Return the chains of each cluster."""
        return [RemoteChains(self._snapshots[origin], chains.all()) for origin, chains in self._chains.items()]

    def state(self, local_state: str) -> str:
        """Append the state that a later stream resumes from to that of the local chains."""
        parts = (f"{origin}{_LABEL_SEPARATOR}{chains.state()}" for origin, chains in self._chains.items())
        return _CLUSTER_SEPARATOR.join((local_state, *parts))

    def resume(self, state: str) -> str:
        """Resume from the result of :meth:`state`, and return the part for the local chains."""
        local_state, *parts = state.split(_CLUSTER_SEPARATOR, LINKS_MAX + PEERINGS_MAX)
        for part in parts:
            origin, _, text = part.partition(_LABEL_SEPARATOR)
            self._chains.setdefault(origin, FilterChains(CHAINS_PER_CLUSTER_MAX)).resume(text)
            self._resumed.add(origin)
        return local_state
