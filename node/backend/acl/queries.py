"""The declaration of every query: who may run it, what a token may read of its result, and how it is subscribed to.

`raftstate.state.families` has the functions that run them, which client agents do not load.
"""

from collections.abc import Callable, Iterable
from enum import Enum, auto
from operator import attrgetter
from typing import Any

import msgspec

from node.backend.acl import readable as rules
from node.backend.acl.readable import Rule, by_field, needs
from node.backend.protocol.declarations import Callers
from raftstate.model.proxy.external import GatewayLink
from raftstate.model.proxy.gateway_trust import TrustRow
from raftstate.model.proxy.plan import Plan
from raftstate.model.proxy.transparent import MeshService
from raftstate.model.rows.catalog import Check, InstanceHealth, Node, ServiceInstance
from raftstate.model.rows.certificates import CARoots, Revocation
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.kubernetes import KubernetesCluster, KubernetesPod, PodSummary, RoutedPod, ServiceSummary
from raftstate.model.rows.kv import KVEntry
from raftstate.model.rows.linked_trust import LinkedTrust, RevocationGap
from raftstate.model.rows.mesh_gateway import GatewayCluster, MeshGateway
from raftstate.model.rows.port_table import PortTable
from raftstate.model.rows.ports import ServicePort
from raftstate.model.rows.usage import CatalogUsage

SEPARATOR = "\x00"
SINGLE_ROW_KEY = ""
"""The key of the single row of a view whose value is not a list."""


class Unfiltered(Enum):
    """Takes the place of a `Rule` for a query that only a node's own components run. HTTP handlers cannot run it for
    a restricted token. The member states what the token of another datacenter needs."""

    NO_TOKEN = auto()
    """Its proxies need this for their calls, and its agents share their views between tokens."""
    ANY_TOKEN = auto()
    CATALOG = auto()
    """Read access to all services and nodes."""
    ACL = auto()


class QuerySpec(msgspec.Struct, frozen=True):
    """The declaration of a query."""

    rule: Rule | Unfiltered
    result: Any = object
    """The type that a result is decoded as when it arrives over RPC; ``object`` leaves it as builtins."""
    row_key: Callable[[Any], str] | None = None
    """Identifies a row, so that a subscription sends only the rows that changed."""
    callers: Callers = Callers.DATACENTERS
    per_token: bool = False
    """Whether the servers check a client agent's token, so that its callers cannot share a result."""
    after_filtering: tuple[str, ...] = ()
    """The parameters that are applied after ACL filtering, because their effect could reveal hidden rows."""
    revokes_access: bool = False
    """After a reconnect, such a subscription does not wait for the others."""
    reports_index: bool = False
    """Agents report which index of it their proxies have applied, so its subscribers learn of every new index."""
    is_urgent: bool = False
    """It is small, and other requests or revocations depend on it, so it does not wait in the fair queue."""
    per_upstream: bool = False
    """Proxies subscribe to it for each upstream. It cannot displace the subscriptions for authorization and DNS."""
    is_throttled: bool = False
    """Its view may lag by 1 s. Only anti-entropy reads it, and each of a node's registrations refreshes all rows."""
    follows_link: bool = False
    """A subscription in another cluster also gets an event when the link or that cluster's leader goes or returns."""


def _keyed_by(*attributes: str) -> Callable[[Any], str]:
    values: Callable[[Any], Any] = attrgetter(*attributes)
    return values if len(attributes) == 1 else lambda row: SEPARATOR.join(values(row))


def _node_row_key(row: Any) -> str:
    return row.id if isinstance(row, ServiceInstance) else SINGLE_ROW_KEY


def _linked_row_key(row: Any) -> str:
    return row.cluster if isinstance(row, LinkedTrust) else SEPARATOR.join((row.cluster, *row.revocation.key))


def _entry_key(entry: Any) -> str:
    return SEPARATOR.join((entry["Kind"], entry["Name"]))


_SERVICE = _keyed_by("node", "service_id")
_INSTANCE = _keyed_by("service.node", "service.id")
_CHECK = _keyed_by("node", "check_id")
_INTENTION = _keyed_by("destination_service", "destination_name", "source_scope", "source_name")
_ACL, _MESH, _OPERATOR, _PEERING = map(needs, ("acl", "mesh", "operator", "peering"))
_CHECKS = QuerySpec(rules.INSTANCES, list[Check], _CHECK)
_SESSIONS = by_field("session", "node")
_CATALOG = Unfiltered.CATALOG

QUERIES: dict[str, QuerySpec] = {
    "catalog.datacenters": QuerySpec(rules.PUBLIC),
    "catalog.nodes": QuerySpec(
        by_field("node", "node"), list[Node], _keyed_by("node"), after_filtering=("node_meta",)
    ),
    "catalog.services": QuerySpec(rules.SERVICE_NAMES, after_filtering=("node_meta",)),
    "catalog.service_names": QuerySpec(rules.SERVICE_NAMES),
    "catalog.spellings": QuerySpec(rules.SERVICE_NAMES),
    "catalog.service": QuerySpec(rules.INSTANCES, row_key=_SERVICE, per_upstream=True),
    "catalog.connect": QuerySpec(rules.PROXY_INSTANCES, row_key=_SERVICE),
    "catalog.node": QuerySpec(rules.NODE_WITH_SERVICES),
    "catalog.usage": QuerySpec(_CATALOG, CatalogUsage),
    "catalog.node_name": QuerySpec(_CATALOG),
    "catalog.node_rows": QuerySpec(_CATALOG, row_key=_node_row_key, is_throttled=True),
    "catalog.services_by_port": QuerySpec(_CATALOG, row_key=_keyed_by("node", "id"), per_upstream=True),
    "catalog.services_by_id": QuerySpec(rules.INSTANCES),
    "catalog.services_by_address": QuerySpec(_CATALOG),
    "catalog.virtual_addresses": QuerySpec(by_field("service", "name"), list[MeshService], _keyed_by("key")),
    "catalog.ports": QuerySpec(Unfiltered.NO_TOKEN, PortTable, per_upstream=True),
    "kubernetes.clusters": QuerySpec(rules.PUBLIC, list[KubernetesCluster], _keyed_by("name")),
    "kubernetes.services": QuerySpec(by_field("service", "name"), list[ServiceSummary]),
    "kubernetes.pods": QuerySpec(by_field("service", "service"), list[PodSummary]),
    "kubernetes.node_pods": QuerySpec(_CATALOG, list[KubernetesPod], _keyed_by("id")),
    "kubernetes.endpoints": QuerySpec(
        _CATALOG, list[RoutedPod], _keyed_by("sidecar.service.node", "sidecar.service.id"), per_upstream=True
    ),
    "kubernetes.ports": QuerySpec(_CATALOG, list[ServicePort], _keyed_by("name")),
    "health.service": QuerySpec(rules.HEALTH, list[InstanceHealth], _INSTANCE),
    "health.services": QuerySpec(rules.HEALTH, list[InstanceHealth]),
    "health.connect": QuerySpec(
        rules.PROXY_HEALTH, list[InstanceHealth], _INSTANCE, per_upstream=True, follows_link=True
    ),
    "health.ingress": QuerySpec(rules.PROXY_HEALTH, list[InstanceHealth], _INSTANCE),
    "health.node": QuerySpec(rules.INSTANCES, list[Check], _CHECK, is_throttled=True),
    "health.checks": _CHECKS,
    "health.state": _CHECKS,
    "health.agents": _CHECKS,
    "intentions.list": QuerySpec(rules.INTENTIONS, list[Intention], _INTENTION),
    "intentions.of_services": QuerySpec(rules.INTENTIONS, list[Intention]),
    "intentions.get": QuerySpec(rules.INTENTIONS),
    "intentions.exact": QuerySpec(rules.INTENTIONS),
    "intentions.match": QuerySpec(rules.INTENTIONS, row_key=_INTENTION, revokes_access=True, reports_index=True),
    "intentions.peers": QuerySpec(rules.INTENTIONS, row_key=_INTENTION, revokes_access=True, reports_index=True),
    "intentions.resolve": QuerySpec(rules.REFERENCE),
    "connect.roots": QuerySpec(rules.PUBLIC, CARoots, revokes_access=True, reports_index=True),
    "connect.root_leak": QuerySpec(rules.PUBLIC),
    "connect.ca_config": QuerySpec(_OPERATOR),
    "connect.revocations": QuerySpec(
        rules.REVOCATIONS,
        list[Revocation],
        _keyed_by("kind", "service", "value"),
        revokes_access=True,
        reports_index=True,
    ),
    "connect.linked_trust": QuerySpec(
        _CATALOG, list[LinkedTrust], _keyed_by("cluster"), revokes_access=True, reports_index=True
    ),
    "connect.linked_rows": QuerySpec(_CATALOG, row_key=_linked_row_key, callers=Callers.AGENTS, reports_index=True),
    "connect.revocation_gaps": QuerySpec(_CATALOG, list[RevocationGap]),
    "kv.get": QuerySpec(rules.KEY, KVEntry | None, per_token=True),
    "kv.list": QuerySpec(rules.KEYS, list[KVEntry], _keyed_by("key"), per_token=True),
    "kv.several": QuerySpec(rules.KEYS, list[KVEntry], per_token=True),
    "kv.keys": QuerySpec(rules.KEYS, per_token=True, after_filtering=("separator",)),
    "kv.locked": QuerySpec(rules.KEYS, per_token=True),
    "session.info": QuerySpec(_SESSIONS, is_urgent=True),
    "session.list": QuerySpec(_SESSIONS, row_key=_keyed_by("id")),
    "session.node": QuerySpec(_SESSIONS, row_key=_keyed_by("id")),
    "config.get": QuerySpec(rules.CONFIG, reports_index=True),
    "config.list": QuerySpec(rules.CONFIG, row_key=_entry_key),
    "config.of_services": QuerySpec(rules.CONFIG),
    "config.related": QuerySpec(Unfiltered.ACL),
    "canary.get": QuerySpec(by_field("service", "service")),
    "canary.list": QuerySpec(by_field("service", "service"), row_key=_keyed_by("service")),
    "settings.get": QuerySpec(rules.PUBLIC, reports_index=True),
    "config.new_defaults": QuerySpec(rules.PUBLIC),
    "config.exposed_keys": QuerySpec(_MESH),
    "discovery.chain": QuerySpec(rules.PLAN, Plan, per_upstream=True),
    "gateway.services": QuerySpec(
        by_field("service", "service"), list[GatewayLink], _keyed_by("service"), reports_index=True
    ),
    "gateway.backends": QuerySpec(rules.GATEWAY_BACKENDS),
    "gateway.plan": QuerySpec(_CATALOG, Plan, reports_index=True),
    "gateway.trust": QuerySpec(_CATALOG, list[TrustRow], _keyed_by("service")),
    "operator.autopilot": QuerySpec(_OPERATOR),
    "acl.token": QuerySpec(_ACL, per_token=True),
    "acl.tokens": QuerySpec(_ACL, callers=Callers.SERVERS, per_token=True),
    "acl.list": QuerySpec(_ACL, per_token=True),
    "acl.resolve": QuerySpec(Unfiltered.ACL, is_urgent=True),
    "acl.bootstrap": QuerySpec(Unfiltered.ANY_TOKEN),
    "acl.policy": QuerySpec(_ACL),
    "acl.policies": QuerySpec(_ACL),
    "acl.role": QuerySpec(_ACL),
    "acl.roles": QuerySpec(_ACL),
    "acl.auth_method": QuerySpec(_ACL),
    "acl.auth_methods": QuerySpec(_ACL),
    "acl.binding_rule": QuerySpec(_ACL),
    "acl.binding_rules": QuerySpec(_ACL),
    "prepared_query.get": QuerySpec(rules.PREPARED_QUERY),
    "prepared_query.list": QuerySpec(rules.PREPARED_QUERIES),
    "prepared_query.resolve": QuerySpec(Unfiltered.ANY_TOKEN),  # as in Consul, its name or ID suffices to execute it
    "public_certificates.get": QuerySpec(_MESH),
    "public_certificates.list": QuerySpec(_MESH),
    "public_certificates.challenges": QuerySpec(_MESH, row_key=_keyed_by("host", "token")),
    "federation.link": QuerySpec(_OPERATOR),
    "peering.get": QuerySpec(_PEERING),
    "peering.list": QuerySpec(_PEERING),
    "peering.for_peer": QuerySpec(_PEERING, callers=Callers.SERVERS),
    "exports.list": QuerySpec(_MESH),
    "exports.consumers": QuerySpec(_MESH),
    "link.roots": QuerySpec(Unfiltered.NO_TOKEN, follows_link=True),
    "link.revocations": QuerySpec(Unfiltered.NO_TOKEN, list[Revocation]),
    "link.trust": QuerySpec(Unfiltered.NO_TOKEN, follows_link=True),
    "link.instances": QuerySpec(Unfiltered.NO_TOKEN, list[InstanceHealth], _INSTANCE, follows_link=True),
    "mesh_gateway.list": QuerySpec(
        Unfiltered.NO_TOKEN, list[MeshGateway], _keyed_by("node", "id"), follows_link=True
    ),
    "mesh_gateway.clusters": QuerySpec(Unfiltered.ACL, list[GatewayCluster], _keyed_by("cluster")),
    "mesh_gateway.services": QuerySpec(Unfiltered.ACL),
    "mesh_gateway.server_routes": QuerySpec(Unfiltered.ACL),
    "replication.state": QuerySpec(_ACL),
    "replication.discarded": QuerySpec(_ACL),
    "migration.get": QuerySpec(_OPERATOR, callers=Callers.AGENTS),
    "hosts.bans": QuerySpec(Unfiltered.ACL, callers=Callers.SERVERS),
    "internal.digest": QuerySpec(Unfiltered.ACL, callers=Callers.SERVERS),  # it reads every row in one step
    "internal.ca_signing_material": QuerySpec(Unfiltered.ACL, callers=Callers.NOBODY),
}
_UNKNOWN = QuerySpec(Unfiltered.ACL)


def query_spec(name: str) -> QuerySpec:
    """Return a query's declaration. Only a server can tell whether the query exists."""
    return QUERIES.get(name, _UNKNOWN)


def check_declared(names: Iterable[str]) -> None:
    """Raise TypeError unless exactly these queries are declared."""
    if differing := sorted(QUERIES.keys() ^ set(names)):
        raise TypeError(f"each query needs both a function in its family and a QuerySpec: {', '.join(differing)}")
