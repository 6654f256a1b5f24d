"""Closes an Envoy's TCP connections to a withdrawn (deregistered or revoked) instance, and no others. Pure.

Envoy does not close a connection when its endpoint leaves a cluster. It does close TCP proxy connections to an
endpoint whose active health check fails (``close_connections_on_host_health_failure``). Each endpoint of a TCP
upstream therefore has a health check that goes to this agent instead of the instance. The agent holds the request
open while the instance is registered (:mod:`node.api.envoy.envoy_health_checks`), which avoids polling.

A withdrawn endpoint stays in its cluster until the check has failed and Envoy has sent the next one, which shows that
it has closed the connections. If that takes too long, all of the upstream's connections are closed
(:mod:`node.api.envoy.upstream_generations`).

With a drain time, a deregistered instance just leaves the cluster, because Envoy calls every endpoint that it has
once none is healthy. The instance's own proxy closes the connections that outlast the drain.
"""

import base64
import hashlib
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from node.api.envoy import plan, rbac
from node.api.envoy.hostnames import other_addresses
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import UPSTREAM, is_http
from raftstate.model.proxy.sidecar import Endpoint, Key, SidecarUpstream, key_of

CHECKED_ENDPOINTS_MAX = 256
"""Maximum instances that one Envoy checks, each over its own connection to the agent.

For upstreams beyond this limit, all connections are closed together.
"""
REMOVAL_TIMEOUT_S = 1.0
"""Maximum time that a withdrawn instance stays in its cluster."""
Groups = Sequence[Sequence[Endpoint]]
"""A cluster's instances: those of its target, then those of each failover target."""


class HealthCheckAddress(msgspec.Struct, frozen=True):
    """Where an Envoy sends its health checks: this agent's address, and the Envoy's id in the path."""

    address: str
    port: int
    envoy: str


class WithdrawnEndpoint(msgspec.Struct, frozen=True):
    """An instance that is withdrawn and still in its cluster."""

    endpoint: Endpoint
    group: int
    since: float


def label(cluster: str, key: Key) -> str:
    """Return the host name by which a health check identifies an instance."""
    text = "".join(f"{len(part)}:{part}" for part in (cluster, *(str(item) for item in key)))
    return base64.b32encode(hashlib.sha256(text.encode()).digest()[:20]).decode().lower()


def cluster_name(upstream: SidecarUpstream) -> str:
    """Return the name of an upstream's listener and routes, and of its cluster when it has one."""
    return UPSTREAM + upstream.name


def upstream_of(cluster: str) -> str:
    """Return the name of the upstream listener that routes to a cluster."""
    return cluster.partition("|")[0]


def groups(upstream: SidecarUpstream) -> dict[str, list[tuple[Endpoint, ...]]]:
    """Return the instances of each of an upstream's clusters."""
    name = cluster_name(upstream)
    if upstream.plan is None:
        return {name: [upstream.endpoints]}
    return {
        plan.node_cluster(name, item): [upstream.targets.get(target, ()) for target in (node.target, *node.failover)]
        for item, node in plan.resolvers(upstream.plan).items()
    }


def supports_health_checks(upstream: SidecarUpstream) -> bool:
    """Whether an upstream's calls can be closed per instance. Envoy does not do that for HTTP."""
    return not is_http(upstream.protocol) and not upstream.loopback_port


class WithdrawnEndpoints:
    """Instances of one Envoy's upstreams that are being withdrawn."""

    def __init__(self) -> None:
        self.checked: set[str] = set()
        """Upstreams whose instances are health-checked, by their listener's name."""
        self._endpoints: dict[str, dict[Key, tuple[int, Endpoint]]] = {}
        self._withdrawn: dict[str, dict[Key, WithdrawnEndpoint]] = {}
        self._over_limit: set[str] = set()

    def update(self, snapshot: Snapshot, now: float) -> set[str]:
        """Apply a new snapshot.

        Returns the upstreams that lost an instance that was not withdrawn. Calls to it continue, and can no longer be
        closed separately.
        """
        groups_by_cluster = {name: rows for item in snapshot.upstreams for name, rows in groups(item).items()}
        self._select_checked(snapshot, groups_by_cluster)
        untracked: set[str] = set()
        for upstream in snapshot.upstreams:
            if cluster_name(upstream) not in self.checked:
                continue
            deregistered = set() if snapshot.self.drain_s else set(map(key_of, upstream.deregistered))
            for cluster in groups(upstream):
                if self._update_cluster(cluster, groups_by_cluster[cluster], deregistered, snapshot, now):
                    untracked.add(cluster_name(upstream))
        for table in (self._endpoints, self._withdrawn):
            for cluster in [
                item for item in table if item not in groups_by_cluster or upstream_of(item) not in self.checked
            ]:
                del table[cluster]
        return untracked

    def _select_checked(self, snapshot: Snapshot, groups_by_cluster: Mapping[str, Groups]) -> None:
        sizes = {name: sum(map(len, rows)) for name, rows in groups_by_cluster.items()}
        self.checked = set()
        total = 0
        for upstream in snapshot.upstreams:
            name = cluster_name(upstream)
            total += (size := sum(sizes[group] for group in groups(upstream)))
            if supports_health_checks(upstream) and name not in self._over_limit:
                if total > CHECKED_ENDPOINTS_MAX:
                    # The upstream stays unchecked from now on, so that its cluster does not flap around the limit.
                    self._over_limit.add(name)
                else:
                    self.checked.add(name)
                    continue
            total -= size

    def _update_cluster(
        self, cluster: str, rows: Groups, deregistered: set[Key], snapshot: Snapshot, now: float
    ) -> bool:
        live = {
            key_of(item): (group, item)
            for group, part in reversed(list(enumerate(rows)))
            for item in part
            if not rbac.is_endpoint_revoked(item, snapshot)
        }
        before = self._endpoints.get(cluster, {})
        self._endpoints[cluster] = live
        # An instance that is registered again stays withdrawn until its earlier calls have ended: a deregistered
        # sidecar registers again within a tenth of a second.
        withdrawn = self._withdrawn.setdefault(cluster, {})
        untracked = False
        for key, (group, item) in before.items():
            if key in live and other_addresses(live[key][1]) != other_addresses(item):
                untracked = True  # Envoy replaces the endpoint
            if key in live or key in withdrawn:
                continue
            if key in deregistered or rbac.is_endpoint_revoked(item, snapshot):
                withdrawn[key] = WithdrawnEndpoint(item, group, now)
            else:
                untracked = True
        return untracked

    def cluster_labels(self, cluster: str) -> set[str]:
        """Return the host names of a cluster's instances."""
        return {label(cluster, key) for key in self._endpoints.get(cluster, ())}

    def in_cluster(self, cluster: str) -> dict[Key, WithdrawnEndpoint]:
        """Return the withdrawn instances that are still in a cluster."""
        return self._withdrawn.get(cluster, {})

    def labels(self) -> set[str]:
        """Return the host names of all withdrawn instances."""
        return {name for name, _, _ in self._entries()}

    def remove_finished(self, acknowledged: set[str], now: float) -> tuple[bool, set[str]]:
        """Remove the withdrawn instances whose calls have ended or whose timeout has passed.

        Returns whether any were removed, and the upstreams whose removal timed out and may still have open calls.
        """
        removed_any = False
        timed_out = set()
        for name, cluster, key in list(self._entries()):
            overdue = now - self._withdrawn[cluster][key].since >= REMOVAL_TIMEOUT_S
            if name in acknowledged or overdue:
                del self._withdrawn[cluster][key]
                removed_any = True
                if name not in acknowledged:
                    timed_out.add(upstream_of(cluster))
        return removed_any, timed_out

    def next_deadline(self) -> float | None:
        """Return the deadline for the next call of :meth:`remove_finished`; None while no instance is withdrawn."""
        return min(
            (row.since + REMOVAL_TIMEOUT_S for rows in self._withdrawn.values() for row in rows.values()),
            default=None,
        )

    def _entries(self) -> Iterator[tuple[str, str, Key]]:
        for cluster, rows in self._withdrawn.items():
            for key in rows:
                yield label(cluster, key), cluster, key
