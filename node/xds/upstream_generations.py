"""Generations of the upstreams' filter chains. A new one closes all connections after a revocation. Pure.

Envoy can close the connections of a filter chain, but an upstream has one chain for all of its instances. All calls
therefore end, and the app reconnects to other instances. This is used for HTTP, and for TCP where the connections to
one instance cannot be closed separately (:mod:`node.xds.withdrawn_endpoints`). A deregistration does not start a new
generation.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable

from node.xds.snapshot import Snapshot
from node.xds.withdrawn_endpoints import cluster_name
from raftstate.model.certificates import Revocation
from raftstate.model.sidecar import SidecarUpstream

GENERATION_DIGITS_MAX = 15
"""Lictor never generates longer numbers, and Python refuses to parse thousands of digits."""
Withdrawn = frozenset[tuple[str, str, str]]
"""Revocations, as (kind, service, value)."""


def withdrawn(upstream: SidecarUpstream, revocations: Iterable[Revocation]) -> Withdrawn:
    """Return the revocations of an upstream's services and instances."""
    services = {upstream.service}
    if upstream.plan is not None:
        services |= {target.service for target in upstream.plan.targets.values()}
    groups = (upstream.endpoints, upstream.deregistered, *upstream.targets.values())
    instances = {item.service_id for group in groups for item in group}
    return frozenset(
        (row.kind, row.service, row.value)
        for row in revocations
        if (row.kind == "service" and row.value in services)
        or (row.kind == "instance" and (row.service in services or (not row.service and row.value in instances)))
    )


class UpstreamGenerations:
    """Generations of all upstreams' filter chains, by the name of the upstream's listener."""

    def __init__(self) -> None:
        self.generations: dict[str, int] = {}
        self.mixed: set[str] = set()
        """Upstreams with calls that no health check would close: those that predate a cluster change, or that go to
        an instance that has left the cluster.
        """
        self._withdrawn: dict[str, Withdrawn] = {}
        self._digests: dict[str, str] = {}
        """Digests from an earlier stream of the Envoy, not compared yet."""

    def follow(self, snapshot: Snapshot, singly: Callable[[str], bool] = lambda name: False) -> None:
        """Apply a new snapshot. ``singly`` returns whether an upstream's calls can be closed per instance."""
        for upstream in snapshot.upstreams:
            name, now = cluster_name(upstream), withdrawn(upstream, snapshot.revocations)
            if not now <= self._withdrawn.get(name, now) and (name in self.mixed or not singly(name)):
                self.end(name)
            self._withdrawn[name] = now
        self._compare()

    def state(self, name: str) -> str:
        """Return the state that a later stream of this Envoy resumes from."""
        digest = _digest(self._withdrawn.get(name, frozenset()))
        return f"{self.generations.get(name, 0)}.{digest}.{'mixed' if name in self.mixed else 'clear'}"

    def resume(self, name: str, state: str) -> None:
        """Resume from the state that an Envoy sends. Invalid state is ignored."""
        generation, _, rest = state.partition(".")
        digest, _, calls = rest.partition(".")
        if calls != "clear":
            self.mixed.add(name)
        if digest and generation.isascii() and generation.isdigit() and len(generation) <= GENERATION_DIGITS_MAX:
            self.generations[name] = int(generation)
            self._digests[name] = digest
            self._compare()

    def _compare(self) -> None:
        for name in self._digests.keys() & self._withdrawn.keys():
            if self._digests.pop(name) != _digest(self._withdrawn[name]):
                self.end(name)

    def end(self, name: str) -> None:
        """Start a new generation, which ends all calls through an upstream."""
        self.generations[name] = self.generations.get(name, 0) + 1
        self.mixed.discard(name)


def _digest(rows: Withdrawn) -> str:
    return hashlib.sha256(json.dumps(sorted(rows)).encode()).hexdigest()[:12]
