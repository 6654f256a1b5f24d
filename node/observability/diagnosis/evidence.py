"""Everything that a diagnosis of the mesh is based on."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property
from itertools import product

from msgspec.structs import replace

from node.backend.protocol.action_rpcs import ActionReport
from node.backend.protocol.audit_log_rpcs import ServerStatus
from node.backend.protocol.ca_rpcs import CaSchedule, ExternalCaStatus
from node.backend.protocol.consensus_rpcs import Consensus, ProbedServer, Renewal
from node.backend.protocol.down_rpcs import DownReport
from node.backend.protocol.enforcement_rpcs import ProxyProblem
from node.backend.protocol.history_rpcs import HistoryStatus
from node.backend.protocol.key_rpcs import ProtectionStatus
from node.backend.protocol.load_rpcs import Load
from node.backend.protocol.migration_rpcs import MigrationStatus
from node.backend.protocol.operator_rpcs import PendingUpgrade
from node.backend.protocol.reports import RouteTraffic
from node.host.process_state.status import Condition
from node.observability.diagnosis.advice import Calls
from node.observability.diagnosis.clusters import Datacenters, Peerings
from node.observability.diagnosis.declared import Declared, Key
from node.observability.diagnosis.instances import InstanceStatus, instance_status
from node.observability.diagnosis.routing import Routing
from node.observability.diagnosis.stages import Stage
from node.observability.liveness.verdict import Verdict, failed_nodes
from node.observability.traffic.pairs import Pair
from node.observability.traffic.snapshot import Egress, ProxyState, Traffic
from proxy.authz import Policy, compile_policy
from proxy.message.local_reply import APP
from raftstate.entries.affected import Entries
from raftstate.entries.certificate_status import CertificateStatus
from raftstate.entries.port_uses import PortNames, PortUse, port_uses
from raftstate.model.proxy.observations import (
    APP_CLIENT_ERROR,
    APP_REGRESSION,
    INBOUND,
    DialedPort,
    FailureStreak,
    merged_streaks,
)
from raftstate.model.proxy.sidecar import ProbeResult
from raftstate.model.rows.canary import Canary
from raftstate.model.rows.catalog import Check, InstanceHealth, ServiceInstance
from raftstate.model.rows.exposed_key import ExposedKey
from raftstate.model.rows.intention import ANY_PORT, AUDIT, Intention
from raftstate.model.rows.linked_trust import RevocationGap
from raftstate.model.values.clusters import split_qualified_name
from raftstate.model.values.identity import Identity
from raftstate.model.values.name_case import name_key
from raftstate.model.values.pods import SYNC_PREFIX

# A streak is sustained once it has at least this many failures and has lasted at least this long.
SUSTAINED_COUNT = 3
SUSTAINED_S = 2.0

EGRESS_RECENT_S = 300.0
APP_REJECTIONS = (APP_CLIENT_ERROR, APP_REGRESSION)
ListenerKey = tuple[str, str, str]
"""The node and instance of a proxy, and the name of one of its listeners or upstreams."""


class Decision(Enum):
    """What the intentions currently decide about a pair whose calls were denied."""

    ALLOWED = auto()
    DENIED = auto()
    """By the default policy or a wildcard."""
    DENIED_EXACTLY = auto()
    """By an intention for just this pair."""
    OVERRULED = auto()
    """By an intention that must be changed or deleted, because allowing the pair would not be the narrowest fix."""
    OVERRULED_EXACTLY = auto()
    """The same, and also by an intention for just this pair."""
    PER_INSTANCE = auto()
    """By an intention for an instance, although the services may call each other."""
    PER_REQUEST = auto()
    PER_REQUEST_WITH_DENY = auto()
    """By permissions, some of which deny."""
    PER_PORT = auto()
    """By an intention that denies some named ports."""
    OMITTED_PORT = auto()
    """By an intention that allows only other ports."""


@dataclass(frozen=True)
class Servers:
    """The servers, by node name."""

    names: frozenset[str] = frozenset()
    lost_quorum: str = ""
    """Why there is no leader; empty if there is one."""
    silent_s: Mapping[str, float] = field(default_factory=dict)
    """For how long the leader has not heard from each Raft peer."""
    non_voters: frozenset[str] = frozenset()
    former: frozenset[str] = frozenset()
    """Servers in the catalog that are down and are not Raft peers, such as those of a restored snapshot."""
    addresses: Mapping[str, str] = field(default_factory=dict)
    """The RPC address of each server in the catalog."""


@dataclass(frozen=True)
class PathProbe:
    """The result of a probe from one proxy to another."""

    caller: ProxyState
    callee: ProxyState
    result: ProbeResult


@dataclass(frozen=True)
class Evidence:
    """The declared and the observed state of the mesh, as far as the request's token may read it."""

    traffic: Traffic = field(default_factory=Traffic)
    entries: Entries = field(default_factory=dict)
    now: float = 0.0
    """Seconds since the epoch."""
    is_complete: bool = False
    """Whether nothing is hidden and there is a leader, so that what is absent does not exist."""
    focus: frozenset[str] | None = None
    """The keys of the services whose entries and intentions were read; None for all. Findings about other services
    may be incomplete or wrong."""
    modified: Mapping[Key, int] = field(default_factory=dict)
    """The ``ModifyIndex`` of each entry."""
    is_local: bool = False
    """Whether the whole cluster runs on this machine, as with ``lictor cluster up``."""
    servers: Servers = Servers()
    node: str = ""
    """The node whose agent has collected this."""
    failed_servers: Sequence[ProbedServer] = ()
    """The probes of the servers that the leader has failed."""
    wait_reason: str = ""
    """Why the diagnosing node, a server without a leader, takes no part in Raft."""
    probed_servers: Sequence[ProbedServer] = ()
    """Only if that agent has no leader."""
    renewal: Renewal = field(default_factory=Renewal)
    """Likewise."""
    own_conditions: Sequence[Condition] = ()
    """What that agent says about itself. Its report may not reach the servers, or another host's may replace it."""
    down_reports: Mapping[str, DownReport] = field(default_factory=dict)
    """By node. A report is valid only while its node is down."""
    consensus: Consensus = field(default_factory=Consensus)
    actions: ActionReport = field(default_factory=ActionReport)
    load: Load = field(default_factory=Load)
    checks: Sequence[Check] = ()
    """The critical checks and the node warnings."""
    rejected_nodes: frozenset[str] = frozenset()
    """The failed nodes that last ran a release which the servers reject."""
    unresponsive_nodes: frozenset[str] = frozenset()
    """The nodes whose agents have left a probe unanswered. Their failure may not have been detected yet."""
    unprobed_nodes: frozenset[str] = frozenset()
    """The other nodes whose probes did not finish in time, as in a large mesh."""
    awaited_agents: Sequence[str] = ()
    """The nodes that still pass, although they have not reported to the rebuilt cluster."""
    services: frozenset[str] = frozenset()
    """The names in the catalog."""
    instances: Mapping[str, Sequence[InstanceHealth]] = field(default_factory=dict)
    """The instances of each gateway, each unhealthy or refusing service, and each needed one without a sidecar."""
    endpoints: Mapping[str, Sequence[InstanceHealth]] = field(default_factory=dict)
    """The sidecars or terminating gateways of the same services."""
    registered_endpoints: frozenset[tuple[str, int]] = frozenset()
    """The addresses and ports of the instances on the numbers that apps dial at another instance's address."""
    dialed_pods: Sequence[ServiceInstance] = ()
    """The injected pods on the ports of `recent_egress`."""
    unchecked_nodes: Sequence[str] = ()
    """The external nodes whose health checks no agent runs."""
    sync_nodes: Sequence[str] = ()
    """The external nodes that hold the synced Services of Kubernetes clusters."""
    intentions: Sequence[Intention] = ()
    port_names: PortNames = field(default_factory=dict)
    """For the services in `port_uses`."""
    default_allow: bool = False
    ignores_case: bool = False
    """Whether a service's entries apply to the other spellings of its name."""
    decisions: Mapping[tuple[str, str], Decision] = field(default_factory=dict)
    lagging: Sequence[ProxyProblem] = ()
    """The proxies that have not applied the stored intentions or revocations."""
    hidden_lag: frozenset[str] | None = frozenset()
    """The services of the lagging proxies that the token may not read; None if it is unknown which proxies lag."""
    lag_error: str = ""
    """Why the request for the lagging proxies has failed."""
    restored_callers: frozenset[str] = frozenset()
    """The services whose calls were just rejected for a revocation that no longer exists."""
    orders: Sequence[CertificateStatus] = ()
    """The certificates that the servers obtain through ACME."""
    canaries: Sequence[Canary] = ()
    rolled_out: Mapping[str, Sequence[InstanceHealth]] = field(default_factory=dict)
    """The mesh endpoints of each service whose rollout has ended."""
    exposed_keys: Sequence[ExposedKey] | None = None
    """None if the token may not read certificates and JWT providers."""
    protection: ProtectionStatus | None = None
    """The last backup, and whether keys derive from ``encrypt``. None if the token may not read that."""
    external_ca: ExternalCaStatus | None = None
    """None if the token may not read that."""
    audit_log: Sequence[ServerStatus] = ()
    """Empty if the cluster has none, or the token may not read its status."""
    history: Sequence[HistoryStatus] = ()
    """The servers that cannot write their history."""
    migration: MigrationStatus | None = None
    """None if no migration is in progress, or the token may not read its status."""
    upgrade: PendingUpgrade | None = None
    """None if no upgrade waits to be finalized, or the token may not read that."""
    ca_schedules: Sequence[CaSchedule] = ()
    leak_step: str = ""
    """The step of an unfinished replacement of leaked roots."""
    leak_waits_for: Sequence[str] = ()
    node_ca_leak_waits_for: Sequence[str] | None = None
    """None unless a leaked node CA is being replaced. Empty if no name is known, or the token may not read them."""
    reviewer_expiries: Mapping[str, float] = field(default_factory=dict)
    """By Kubernetes auth method: when its ``ServiceAccountJWT`` expires."""
    trusted_clusters: frozenset[str] = frozenset()
    """The linked clusters whose mesh roots are stored."""
    revocation_gaps: Sequence[RevocationGap] = ()
    datacenters: Datacenters | None = None
    peerings: Peerings = field(default_factory=Peerings)
    route_traffic: Mapping[str, Sequence[RouteTraffic]] = field(default_factory=dict)
    """By gateway. It is collected only while a gateway keeps responding with 5xx."""
    listener_probes: Mapping[ListenerKey, ProbeResult] = field(default_factory=dict)
    upstream_probes: Mapping[ListenerKey, ProbeResult] = field(default_factory=dict)
    app_probes: Mapping[tuple[str, str], ProbeResult] = field(default_factory=dict)
    """By node and instance."""
    path_probes: Sequence[PathProbe] = ()
    omitted: Sequence[str] = ()
    """What was left out because it does not apply here."""
    gaps: Sequence[str] = ()
    """What could not be collected, and why."""

    @cached_property
    def liveness(self) -> Verdict:
        """Which nodes are alive."""
        return Verdict(self.node, failed_nodes(self.checks), self.servers.lost_quorum, self.probed_servers)

    @cached_property
    def declared(self) -> Declared:
        """The declared objects."""
        return Declared(self.entries, self.traffic, self.services, self.orders)

    @cached_property
    def routing(self) -> Routing:
        """The routes, routers, splitters and resolvers."""
        return Routing(self.entries, self.modified, self.services)

    @cached_property
    def policy(self) -> Policy:
        """The intentions."""
        return compile_policy(self.intentions, self.default_allow, port=ANY_PORT)

    @cached_property
    def calls(self) -> Calls:
        """The intentions, for trying changes to them."""
        return Calls(self.intentions, self.default_allow)

    @cached_property
    def port_uses(self) -> Sequence[PortUse]:
        """The named ports in intentions, entries and declared upstreams."""
        upstreams = (
            PortUse(f"an upstream of {proxy.service}", item.service, item.port, is_call=True)
            for proxy in self.traffic.proxies
            for item in proxy.needs.upstreams
            if item.port and not item.on_demand
        )
        return [*port_uses(self.entries, self.intentions), *upstreams]

    @cached_property
    def dialed_ports(self) -> Sequence[tuple[str, DialedPort]]:
        """The undeclared numbers that apps dial, each with its caller, unless another service is registered there."""
        return [
            (proxy.service, item)
            for proxy in self.traffic.proxies
            for item in proxy.observed.dialed_ports
            if (item.address, item.port) not in self.registered_endpoints
        ]

    @cached_property
    def recent_egress(self) -> Sequence[Egress]:
        """The destinations outside the mesh that apps have connected to in the last few minutes."""
        return [row for row in self.traffic.egress if self.now - row.last_connection < EGRESS_RECENT_S]

    def examines(self, service: str) -> bool:
        """Whether a service's entries and intentions are known."""
        return self.focus is None or name_key(split_qualified_name(service)[0]) in self.focus

    def allows(self, source: str, target: str) -> bool:
        """Whether any instance of ``source`` may call any instance of ``target``, or that is unknown or missing."""
        if not self.examines(target):
            return True
        if identities := self.identities_behind(target):
            return any(self.allows(source, identity) for identity in identities)
        callees = self.traffic.proxies_of(target)
        exists = target in self.services or ("service-defaults", target) in self.entries
        if not exists or any(item.intentions == AUDIT for item in callees):
            return True
        return any(
            self.policy.decide(Identity(service=source, instance=caller), target, callee).allowed
            for caller, callee in self.instance_pairs(source, target)
        )

    def instance_pairs(self, source: str, target: str) -> Iterator[tuple[str, str]]:
        """Return the IDs of two services' instances in each combination. One without proxies has an empty ID."""
        callers, callees = ([item.instance for item in self.traffic.proxies_of(name)] for name in (source, target))
        return product(callers or [""], callees or [""])

    def unconfirmed_nodes(self, service: str) -> list[str]:
        """Return the nodes on which a service's proxies may not have the current intentions."""
        nodes = {*self.nodes_of(service), *(row.node.node for row in self.endpoints.get(service, ()))}
        silent = nodes & {*self.traffic.silent, *self.liveness.failed}
        return sorted(silent | self._lagging_nodes.get(service, set()))

    def is_unconfirmed(self, service: str) -> bool:
        """Whether any proxy of a service may not have the current intentions, even if it cannot be named."""
        return self.hidden_lag is None or service in self.hidden_lag or bool(self.unconfirmed_nodes(service))

    @cached_property
    def _lagging_nodes(self) -> Mapping[str, set[str]]:
        by_service: dict[str, set[str]] = {}
        for proxy in self.lagging:
            by_service.setdefault(proxy.service, set()).add(proxy.node)
        return by_service

    def identities_behind(self, name: str) -> list[str]:
        """Return the identities of a Kubernetes Service's pods, if an upstream or an entry uses its mesh name."""
        proxies = (row.service.proxy for row in self.endpoints.get(name, ()) if row.target_ports)
        return sorted({proxy.destination_service_name for proxy in proxies if proxy is not None})

    def upstreams(self) -> set[str]:
        """Return the services that any sidecar calls by name."""
        return {item.service for proxy in self.traffic.proxies for item in proxy.needs.upstreams}

    def upstreams_of(self, source: str) -> set[str]:
        """Return the services that a service's sidecars call by name."""
        return {item.service for proxy in self.traffic.proxies_of(source) for item in proxy.needs.upstreams}

    def nodes_of(self, *services: str) -> tuple[str, ...]:
        """Return the nodes on which these services have proxies."""
        return tuple(dict.fromkeys(proxy.node for name in services for proxy in self.traffic.proxies_of(name)))

    def is_kubernetes_node(self, node: str) -> bool:
        """Whether a node is an agent of a connected cluster, which are named ``CLUSTER-NODE``."""
        return any(node.startswith(f"{name.removeprefix(SYNC_PREFIX)}-") for name in self.sync_nodes)

    def statuses_of(self, service: str) -> list[InstanceStatus]:
        """Return the instances of a service or a gateway. One without a sidecar is not part of the mesh."""
        return list(self.statuses[service].result()) if service in self.statuses else []

    @cached_property
    def statuses(self) -> Mapping[str, Stage[InstanceStatus]]:
        """The results of `statuses_of`, for a caller that computes them in steps."""
        return {name: Stage(_statuses(rows, self.endpoints.get(name, ()))) for name, rows in self.instances.items()}

    @cached_property
    def pairs_from(self) -> Mapping[str, Sequence[Pair]]:
        """The pairs by their source."""
        return _grouped((pair.source, pair) for pair in self.traffic.pairs)

    @cached_property
    def pairs_to(self) -> Mapping[str, Sequence[Pair]]:
        """The pairs by their destination."""
        return _grouped((pair.destination, pair) for pair in self.traffic.pairs)

    @cached_property
    def streaks(self) -> Sequence[FailureStreak]:
        """The sustained streaks, each summed over the instances of its proxy, largest first."""
        merged: dict[tuple[object, ...], FailureStreak] = {}
        for item in (streak for proxy in self.traffic.proxies for streak in proxy.observed.failures):
            merged[item.key] = item.merge(merged[item.key]) if item.key in merged else item
        replies: dict[tuple[str, str, int], list[FailureStreak]] = {}
        for item in merged.values():
            if item.direction == INBOUND and item.origin != APP:
                replies.setdefault((item.source, item.destination, item.status), []).append(item)
        streaks = (
            _attributed(item, replies.get((item.source, item.destination, item.status), ()))
            for item in merged.values()
            if is_sustained(item)
        )
        return sorted(streaks, key=lambda item: (-item.count, item.reason))

    @cached_property
    def streaks_between(self) -> Mapping[tuple[str, str], Sequence[FailureStreak]]:
        """The `streaks` by source and destination."""
        groups: dict[tuple[str, str], list[FailureStreak]] = {}
        for streak in self.streaks:
            groups.setdefault((streak.source, streak.destination), []).append(streak)
        return groups

    @cached_property
    def failing_targets(self) -> Mapping[str, Sequence[FailureStreak]]:
        """By service: the sustained failures to resolve a name, or to connect to an address outside the mesh."""
        return {
            service: list(filter(is_sustained, merged_streaks(streaks)))
            for service, proxies in self.traffic.by_service.items()
            if (streaks := [streak for proxy in proxies for streak in proxy.observed.failing_targets])
        }


def is_sustained(streak: FailureStreak) -> bool:
    """Whether a streak is more than a momentary failure."""
    return streak.count >= SUSTAINED_COUNT and streak.last - streak.since >= SUSTAINED_S


def _grouped(pairs: Iterable[tuple[str, Pair]]) -> dict[str, list[Pair]]:
    groups: dict[str, list[Pair]] = {}
    for key, pair in pairs:
        groups.setdefault(key, []).append(pair)
    return groups


def _attributed(streak: FailureStreak, replies: Sequence[FailureStreak]) -> FailureStreak:
    """Attribute a 4xx to the destination's sidecar if it produced it. To the caller, it looks like the app's."""
    if streak.reason not in APP_REJECTIONS or 2 * sum(item.count for item in replies) < min(streak.count, 8):
        return streak
    reply = max(replies, key=lambda item: item.count)
    return replace(
        streak,
        reason=reply.reason,
        origin=reply.origin,
        sample=f"{reply.sample} (from the sidecar of {streak.destination})",
        entry=reply.entry or streak.entry,
        succeeded_before=streak.is_regression,
    )


def _statuses(rows: Iterable[InstanceHealth], endpoints: Iterable[InstanceHealth]) -> Iterator[InstanceStatus]:
    by_node: dict[str, list[InstanceHealth]] = {}
    for row in endpoints:
        by_node.setdefault(row.node.node, []).append(row)
    for row in rows:
        yield instance_status(row, by_node.get(row.node.node, ()), needs_proxy=False)
