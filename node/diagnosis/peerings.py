"""The peerings as ``lictor status`` lists them, and their problems."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from node.diagnosis.datacenters import duration_text
from node.diagnosis.problems import DEGRADED, INFO, STOPPED, Problem
from node.protocol.peering_rpcs import PeerLinkStatus, state_of
from raftstate.model.clusters import peer_of, split_qualified_name
from raftstate.model.peering import FAILING, PENDING, TERMINATED, Peering
from raftstate.model.wire import Wire
from raftstate.model.wording import join_names


class PeeringSummary(Wire, frozen=True):
    """A peering, and the state of its link."""

    name: str
    state: str
    round_trip_ms: float | None = None
    down_for_ms: int = 0
    imported: tuple[str, ...] = ()
    exported: tuple[str, ...] = ()


@dataclass(frozen=True)
class Peerings:
    """The stored peerings, and one server's links by peering ID."""

    stored: Sequence[Peering] = ()
    links: Mapping[str, PeerLinkStatus] | None = None
    trust_domain: str = ""
    """This cluster's own."""
    now: float = 0.0
    """Seconds since the epoch."""

    def _link(self, row: Peering) -> PeerLinkStatus | None:
        return (self.links or {}).get(row.id)

    def rows(self) -> list[PeeringSummary]:
        """Return a summary of each peering."""
        return [_summary(row, self._link(row)) for row in self.stored]

    def merged_with(self, others: Sequence[Problem]) -> list[Problem]:
        """Add the peerings' problems to the others. A terminated peering replaces the problems of its services."""
        merged = list(others)
        for row in self.stored:
            for problem in self._problems(row):
                if problem.cause == "peering-terminated":
                    symptoms = [item for item in merged if _peer_of_service(item.service) == row.name.lower()]
                    merged = [item for item in merged if item not in symptoms]
                    problem = _with_symptoms(problem, symptoms)
                merged.append(problem)
        return merged

    def _problems(self, row: Peering) -> Iterator[Problem]:
        name, link = row.name, self._link(row)
        state, delete = state_of(row, link), f"lictor peering delete -name {shlex.quote(name)}"
        establish = f"lictor peering establish -name {shlex.quote(name)} -peering-token @FILE"
        generate = f"lictor peering generate-token -name {shlex.quote(name)}"
        again = f"get a new token from the peer, then run: {establish}" if row.dials else generate
        for copy in link.get("Copies", ()) if link is not None else ():
            text = (
                f"a copy of the peer {name} is running (server {copy['Server']}, cluster {copy['ClusterID']}), "
                "for example from a restored backup. This cluster ignores it, and keeps to the original"
            )
            switch = (
                f"generate a token in the copy, then run: {establish}"
                if row.dials
                else f"establish the peering in the copy with a token from: {generate}"
            )
            yield Problem(
                "peering-copy",
                DEGRADED,
                text,
                f"stop the copy, or delete the peering there. To switch to it, {switch}",
            )
        if link is not None and link.get("IsCopy"):
            text = f"the peer {name} ignores this cluster, because it is a copy of the cluster that {name} follows"
            yield Problem("peering-is-copy", STOPPED, text, f"{delete}; or to replace the original: {again}")
        elif state == FAILING and link is not None:
            yield _link_down(row, link, f"If it is gone: {delete}; if it was rebuilt: {again}")
        elif state == TERMINATED:
            text = f"the peer {name} has deleted the peering: its services cannot be discovered or called"
            yield Problem("peering-terminated", DEGRADED, text, f"{delete}; or to peer again: {again}")
        elif state == PENDING and not row.dials and row.secret_expires_at <= self.now:
            text = f"the token of the peering {name} has expired without being used"
            yield Problem("peering-expired", INFO, text, f"{again}; or run: {delete}")
        elif link is not None and link["Up"] and link["LastError"]:
            text = f"the peer {name} has changed, but that cannot be stored: {link['LastError']}"
            yield Problem("peering-changed", DEGRADED, text, again)
        elif row.is_established and row.trust_domain.lower() == self.trust_domain.lower():
            yield Problem(
                "peering-trust-domain",
                INFO,
                f"the peer {name} has this cluster's own trust domain, {row.trust_domain}: services can be "
                "discovered, but not called through the mesh",
                "bootstrap one of the two clusters without cluster.trust_domain (connect.ca_config.cluster_id)",
            )


def _peer_of_service(name: str) -> str:
    return peer_of(split_qualified_name(name)[1])


def _with_symptoms(cause: Problem, symptoms: Sequence[Problem]) -> Problem:
    if not symptoms:
        return cause
    return replace(
        cause,
        level=min(item.level for item in (cause, *symptoms)),
        text=f"{cause.text}. This affects {join_names(sorted({item.service for item in symptoms}))}",
        callers=tuple(sorted({caller for item in symptoms for caller in item.callers})),
        failing_per_second=sum(item.failing_per_second for item in symptoms),
    )


def _summary(row: Peering, link: PeerLinkStatus | None) -> PeeringSummary:
    if link is None:
        return PeeringSummary(row.name, row.state)
    return PeeringSummary(
        row.name,
        state_of(row, link),
        link["RTTMs"] if link["Up"] else None,
        link["DownForMs"],
        tuple(link["ImportedServices"]),
        tuple(link["ExportedServices"]),
    )


def _link_down(row: Peering, link: PeerLinkStatus, otherwise: str) -> Problem:
    text = (
        f"the link to the peer {row.name} has been down for {duration_text(link['DownForMs'])}: {link['LastError']}. "
        "Changes to its services do not arrive"
    )
    if row.dials and row.remote is not None:
        path = f"this cluster's servers can connect to {join_names(list(row.remote.addresses))}"
    else:
        path = f"they can connect to {join_names(list(row.external_addresses) or ['the servers of this cluster'])}"
    return Problem("peering-down", STOPPED, text, f"check that its servers are running, and that {path}. {otherwise}")
