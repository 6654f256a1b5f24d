"""Closes an upstream's connections after a revocation, by starting a new generation of its filter chain. Pure.

Envoy can close the connections of a filter chain, but an upstream has one chain for all of its instances. All calls
therefore end, and the app reconnects to other instances. This is used for HTTP, and for TCP where the connections to
one instance cannot be closed separately (:mod:`node.api.envoy.withdrawn_endpoints`). A deregistration does not start
a new generation.
"""

import hashlib
import json
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import NamedTuple

from node.api.envoy.snapshot import Snapshot
from node.api.envoy.withdrawn_endpoints import cluster_name
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.hosts import expulsion_reason, is_expulsion_reason

GENERATION_DIGITS_MAX = 15
"""Maximum digits in a generation. Lictor never generates more, and Python refuses to parse thousands of digits."""
FORMER_ROUTES_MAX = 16
"""How many of an upstream's previous destinations are remembered."""
Revocations = frozenset[tuple[str, str, str]]
"""Revocations, as (kind, service, value)."""


def _endpoints(upstream: SidecarUpstream) -> Iterator[Endpoint]:
    """Return the current and the deregistered instances of all its targets."""
    return chain(upstream.endpoints, upstream.deregistered, *upstream.targets.values())


def revocations_for(upstream: SidecarUpstream, revocations: Sequence[Revocation], cluster: str = "") -> Revocations:
    """Return a cluster's revocations of an upstream's services and instances."""
    targets = upstream.plan.targets.values() if upstream.plan is not None else ()
    services = {target.service for target in targets if target.cluster == cluster}
    if not cluster and (services or not targets):
        services.add(upstream.service)
    endpoints = [item for item in _endpoints(upstream) if item.cluster == cluster]
    instances = {item.service_id for item in endpoints}
    matches = frozenset(
        (row.kind, row.service, row.value)
        for row in revocations
        if (row.kind == "service" and row.value in services)
        or (not cluster and row.node and row.service_id in instances)
        or (row.kind == "instance" and (row.service in services or (not row.service and row.value in instances)))
    )
    if not cluster:
        return matches  # with other items, an agent's upgrade would close its Envoys' connections
    # One item for each instance, because a linked cluster publishes only some of its certificates.
    on_nodes = {(row.node, row.service) for row in revocations if row.node}
    called = {(item.node, item.service_id) for item in endpoints}
    return matches | {("node", node, instance) for node, instance in on_nodes & called}


def remote_revocations_for(upstream: SidecarUpstream, snapshot: Snapshot) -> Revocations:
    """Return the revocations of an upstream's targets in other clusters. A removed link revokes all of them."""
    targets = upstream.plan.targets.values() if upstream.plan is not None else ()
    rows: set[tuple[str, str, str]] = set()
    for cluster in {target.cluster for target in targets} - {""}:
        if (issuer := snapshot.for_cluster(cluster)) is None:
            rows.add((f"link {cluster}", "", ""))
            continue
        revoked = revocations_for(upstream, issuer.revocations, cluster)
        rows.update((f"{kind} {cluster}", service, value) for kind, service, value in revoked)
    return frozenset(rows)


def _all_revocations(upstream: SidecarUpstream, snapshot: Snapshot) -> Revocations:
    return revocations_for(upstream, snapshot.revocations) | remote_revocations_for(upstream, snapshot)


def _destinations(upstream: SidecarUpstream) -> tuple[str, ...]:
    return upstream.service, *(upstream.plan.targets if upstream.plan is not None else ())


def _has_expelled_host(upstream: SidecarUpstream, before: Snapshot, now: Snapshot) -> bool:
    """Whether the host of a current or deregistered instance has just been expelled."""
    hosts = {(item.cluster, expulsion_reason(item.node)) for item in _endpoints(upstream)}
    for cluster in {cluster for cluster, _ in hosts}:
        known = {row.value for row in before.revocations_of(cluster)}
        if any(row.value not in known and (cluster, row.reason) in hosts for row in now.revocations_of(cluster)):
            return True
    return False


def _calls_linked_cluster(upstream: SidecarUpstream) -> bool:
    targets = upstream.plan.targets.values() if upstream.plan is not None else ()
    return any(target.cluster for target in targets) or any(item.cluster for item in _endpoints(upstream))


class _Expulsions(NamedTuple):
    """Digests of the expelled hosts. They always differ, so a digest also says which of the two it is."""

    local: str = ""
    with_linked: str = ""


def _expulsions(snapshot: Snapshot) -> _Expulsions:
    clusters = ("", *(row.cluster for row in snapshot.linked_trust))
    rows = frozenset(
        (row.kind, cluster, row.value)
        for cluster in clusters
        for row in snapshot.revocations_of(cluster)
        if is_expulsion_reason(row.reason)
    )
    local = frozenset((kind, cluster, value) for kind, cluster, value in rows if not cluster)
    return _Expulsions(_digest(local), _digest(rows | {("linked", "", "")}))


def _has_same_revocations(before: Snapshot, now: Snapshot) -> bool:
    return (before.revocations, before.linked_trust) == (now.revocations, now.linked_trust)


class UpstreamGenerations:
    """Generations of all upstreams' filter chains, by the name of the upstream's listener."""

    def __init__(self) -> None:
        self.generations: dict[str, int] = {}
        self.untracked: set[str] = set()
        """Upstreams with connections that a failed health check would not close, because they predate a cluster
        change or go to an instance that has left the cluster.
        """
        self._revocations: dict[str, Revocations] = {}
        self._expulsions = _Expulsions()
        """A later stream no longer knows which upstreams an expelled host has served."""
        self._linked: set[str] = set()
        """Upstreams that may have open calls to a linked cluster."""
        self._digests: dict[str, tuple[str, str]] = {}
        """The digests of revocations and of expulsions from an earlier stream of the Envoy, not compared yet."""
        self._snapshot: Snapshot | None = None
        self._routes: dict[str, dict[tuple[str, ...], SidecarUpstream]] = {}
        """The versions of each upstream that may have open calls, by their destinations, the current one last."""

    def update(self, snapshot: Snapshot, closes_per_instance: Callable[[str], bool] = lambda name: False) -> None:
        """Apply a new snapshot. ``closes_per_instance`` tests whether an upstream needs no new generation."""
        for upstream in snapshot.upstreams:
            name = cluster_name(upstream)
            current = revocations_for(upstream, snapshot.revocations)
            remote = remote_revocations_for(upstream, snapshot)
            current |= remote
            added = current - self._revocations.get(name, current)
            # Behind a mesh gateway, it is not known which instance a connection goes to.
            is_inseparable = name in self.untracked or not closes_per_instance(name) or added & remote
            if (added and is_inseparable) or self._revokes_departed(upstream, snapshot):
                self.increment(name)
            self._revocations[name] = current
            self._remember_route(upstream)
            if name not in self._linked and _calls_linked_cluster(upstream):
                self._linked.add(name)
        self._routes = {name: self._routes[name] for name in map(cluster_name, snapshot.upstreams)}
        if self._snapshot is None or not _has_same_revocations(self._snapshot, snapshot):
            self._expulsions = _expulsions(snapshot)
        self._snapshot = snapshot
        self._increment_changed_since_resume()

    def _remember_route(self, upstream: SidecarUpstream) -> None:
        routes = self._routes.setdefault(cluster_name(upstream), {})
        routes.pop(_destinations(upstream), None)
        routes[_destinations(upstream)] = upstream
        if len(routes) > FORMER_ROUTES_MAX:
            del routes[next(iter(routes))]

    def _revokes_departed(self, upstream: SidecarUpstream, now: Snapshot) -> bool:
        """Whether a new revocation covers calls that would otherwise be left to finish."""
        before = self._snapshot
        if before is None or _has_same_revocations(before, now):
            return False
        routes = self._routes.get(cluster_name(upstream), {})
        former = [route for destinations, route in routes.items() if destinations != _destinations(upstream)]
        handled = _all_revocations(upstream, now)
        if any(_all_revocations(route, now) - _all_revocations(route, before) - handled for route in former):
            return True
        if not now.self.drain_s:  # an expulsion deregisters the host's instances, which ends their calls
            return False
        return any(_has_expelled_host(route, before, now) for route in (upstream, *routes.values()))

    def state(self, name: str) -> str:
        """Return the state that a later stream of this Envoy resumes from."""
        digest = _digest(self._revocations.get(name, frozenset()))
        calls = "mixed" if name in self.untracked else "clear"
        expulsions = self._expulsions.with_linked if name in self._linked else self._expulsions.local
        return f"{self.generations.get(name, 0)}.{digest}.{calls}.{expulsions}"

    def resume(self, name: str, state: str) -> None:
        """Resume from the state that an Envoy sends. Invalid state is ignored."""
        generation, _, rest = state.partition(".")
        digest, _, rest = rest.partition(".")
        calls, _, expulsions = rest.partition(".")
        if calls != "clear":
            self.untracked.add(name)
        if digest and generation.isascii() and generation.isdigit() and len(generation) <= GENERATION_DIGITS_MAX:
            self.generations[name] = int(generation)
            self._digests[name] = digest, expulsions
            self._increment_changed_since_resume()

    def _increment_changed_since_resume(self) -> None:
        for name in self._digests.keys() & self._revocations.keys():
            digest, expulsions = self._digests.pop(name)
            if expulsions == self._expulsions.with_linked:
                self._linked.add(name)
            if digest != _digest(self._revocations[name]) or expulsions not in ("", *self._expulsions):
                self.increment(name)

    def increment(self, name: str) -> None:
        """Start a new generation, which ends all calls through an upstream."""
        self.generations[name] = self.generations.get(name, 0) + 1
        self.untracked.discard(name)


def _digest(rows: Revocations) -> str:
    return hashlib.sha256(json.dumps(sorted(rows)).encode()).hexdigest()[:12]
