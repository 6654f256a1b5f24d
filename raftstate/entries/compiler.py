"""Compiles configuration entries into the plan (discovery chain) of one service. Pure.

A route or split names a service and optionally a subset. With a subset, it points to that service's resolver. Without
one, it points to the splitter if there is one. A splitter that names its own service points to that service's
resolver. A resolver may redirect to another service, and may have a default subset.

A redirect or failover target may be in another datacenter, where the same entries apply to it, or in a peer, where
none do. Unlike in Consul, a ``tcp`` service may have a splitter, which splits connections.

The state machine stores this module's error messages: see `raftstate.state.refusal` before changing one.
"""

from collections.abc import Callable, Mapping
from typing import Any

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from raftstate.entries.checks import read_entry
from raftstate.entries.kinds.proxy_defaults import PROXY_DEFAULTS
from raftstate.entries.kinds.service_defaults import SERVICE_DEFAULTS, DefaultsEntry
from raftstate.entries.kinds.service_resolver import (
    SERVICE_RESOLVER,
    LeastRequestConfig,
    LoadBalancer,
    Redirect,
    ResolverEntry,
    RingConfig,
    Subset,
)
from raftstate.entries.kinds.service_router import SERVICE_ROUTER, Destination, RouterEntry, RouteSchema
from raftstate.entries.kinds.service_splitter import SERVICE_SPLITTER, SplitterEntry
from raftstate.entries.schema import BadEntry, Duration, NamespacedSchema
from raftstate.model.level_rules import rules_at
from raftstate.model.levels import LEVEL
from raftstate.model.proxy import plan as model
from raftstate.model.proxy.plan import (
    Balancing,
    HashPolicy,
    HeaderChange,
    Match,
    Plan,
    Route,
    Split,
    Sticky,
    Target,
    target_id,
)
from raftstate.model.proxy.protocol import service_protocol
from raftstate.model.values.clusters import cluster_of, describe_cluster, peer_of
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.values.listener_name import is_listener
from raftstate.model.values.name_case import name_key
from raftstate.model.wire import from_fields_of

Lookup = Callable[[str, str], Mapping[str, Any] | NamespacedSchema | None]
"""(kind, name) -> the entry, as a mapping or already parsed, or None."""
SPLITS_MAX = 1024
"""The maximum number of splits in one splitter, including the splits of nested splitters."""
NODES_MAX = 4096
NESTING_MAX = 64
"""The maximum nesting depth of splitters. It applies only to a plan that is compiled with a budget."""
DEFAULTS, GLOBAL = SERVICE_DEFAULTS.name, PROXY_DEFAULTS.name
ROUTER, SPLITTER, RESOLVER = SERVICE_ROUTER.name, SERVICE_SPLITTER.name, SERVICE_RESOLVER.name


class OverBudget(Exception):
    """Compiling a plan takes more steps than its budget allows."""


class Budget:
    """Limits compilation steps: splits and redirects followed, and headers merged."""

    def __init__(self, steps: int) -> None:
        self.remaining = steps

    def spend(self, steps: int) -> None:
        """Deduct ``steps`` from the budget. Raises :class:`OverBudget`."""
        self.remaining -= steps
        if self.remaining < 0:
            raise OverBudget


def compile_plan(
    service: str,
    lookup: Lookup,
    datacenter: str,
    *,
    at_gateway: bool = False,
    budget: Budget | None = None,
    cluster: str = "",
    level: int = LEVEL,
    port: str = "",
) -> Plan:
    """Compile the plan of ``service``. Raises :class:`BadEntry`, which names the entry and field at fault.

    ``at_gateway``: the plan is for a gateway, which serves several protocols on one port. With a ``budget`` it may
    raise :class:`OverBudget`. ``cluster``: the linked cluster in which the service is called. ``level``: reject
    what the servers of that feature level reject. ``port``: a named port, to which only resolvers apply.
    """
    if peer_of(cluster):
        return plain_plan(service, datacenter, cluster, port=port)
    at_gateway = at_gateway or is_listener(service)
    return _Compiler(service, lookup, datacenter, cluster, at_gateway, budget, level, port).plan()


def plain_plan(service: str, datacenter: str, cluster: str, protocol: str = "", port: str = "") -> Plan:
    """Return the plan that sends calls to all instances of a service, and to which no entry applies."""
    target = _new_target(service, datacenter, cluster, port=port)
    node = f"resolver:{target.id}"
    return Plan(service, protocol, node, {node: model.ResolverNode(target.id)}, {target.id: target}, not cluster)


def _new_target(
    service: str,
    datacenter: str,
    cluster: str,
    subset: str = "",
    part: Subset | None = None,
    protocol: str = "",
    port: str = "",
) -> Target:
    filter, only_passing = (part.filter, part.only_passing) if part is not None else ("", False)
    id = target_id(service, datacenter, subset, cluster, port)
    if cluster or port:
        return Target(id, service, subset, model.NO_INSTANCES, only_passing, protocol, cluster, filter, port or UNSET)
    return Target(id, service, subset, filter, only_passing, protocol)


def route_to(next_node: str, match: Match, destination: Destination) -> Route:
    """Return the route that treats the matching requests as a router's ``Destination`` specifies."""
    retries = destination.retry_on_connect_failure or destination.retry_on or destination.retry_on_status_codes
    return Route(
        match=match,
        next_node=next_node,
        prefix_rewrite=destination.prefix_rewrite,
        request_timeout_s=_route_timeout_s(destination.request_timeout),
        idle_timeout_s=_route_timeout_s(destination.idle_timeout),
        num_retries=destination.num_retries or (1 if retries else 0),
        retry_on_connect_failure=destination.retry_on_connect_failure,
        retry_on=destination.retry_on,
        retry_on_status_codes=destination.retry_on_status_codes,
        request_headers=destination.request_headers or HeaderChange(),
        response_headers=destination.response_headers or HeaderChange(),
    )


def _route_timeout_s(timeout: Duration) -> float:
    seconds = parse_duration_s(timeout)
    return model.NO_TIMEOUT_S if seconds < 0 else seconds


class _Compiler:
    def __init__(
        self,
        service: str,
        lookup: Lookup,
        datacenter: str,
        cluster: str,
        at_gateway: bool,
        budget: Budget | None,
        level: int,
        port: str,
    ) -> None:
        self._service, self._lookup, self._datacenter = service, lookup, datacenter
        self._at_gateway = at_gateway
        self._budget = budget
        self._rules = rules_at(level)
        self._cluster, self._port = cluster, port
        self._parsed: dict[tuple[str, str], Any] = {}
        self._nodes: dict[str, model.Node] = {}
        self._targets: dict[str, Target] = {}
        self._protocol = self._protocol_of(service)
        self._awaits_protocol = False
        """Whether the next target determines the protocol."""

    def plan(self) -> Plan:
        service = self._service
        router: RouterEntry | None = None if self._port else self._entry(ROUTER, service)
        only_splits = router is None and not self._port and self._entry(SPLITTER, service) is not None
        self._awaits_protocol = only_splits and self._rules.split_takes_protocol
        start = self._route(router) if router is not None else self._start_node(service, "", ROUTER, service, "")
        node = self._nodes[start]
        is_default = (
            isinstance(node, model.ResolverNode)
            and node == model.ResolverNode(node.target)
            and replace(self._targets[node.target], port_protocols=UNSET) == Target(node.target, service)
        )
        return Plan(service, self._protocol, start, self._nodes, self._targets, is_default)

    # Entries

    def _entry(self, kind: str, name: str) -> Any:
        key = (kind, name)
        if key not in self._parsed:
            entry = self._lookup(kind, name)
            self._parsed[key] = (
                entry if entry is None or isinstance(entry, NamespacedSchema) else read_entry(kind, name, entry)
            )
        return self._parsed[key]

    def _has_splitter_of(self, name: str, owner: str) -> bool:
        """Whether a name refers to the ``owner`` of a splitter, perhaps in another spelling."""
        if name_key(name) != name_key(owner):
            return False
        return name == owner or self._lookup(SPLITTER, name) is self._lookup(SPLITTER, owner)

    def _protocol_of(self, service: str) -> str:
        return service_protocol(self._entry, service)

    def _spend(self, steps: int) -> None:
        if self._budget is not None:
            self._budget.spend(steps)

    def _add(self, name: str, node: model.Node, kind: str, entry_name: str) -> str:
        if len(self._nodes) >= NODES_MAX:
            raise BadEntry(kind, entry_name, "", f"the discovery chain would have more than {NODES_MAX} nodes")
        self._nodes[name] = node
        return name

    # Router

    def _route(self, entry: RouterEntry) -> str:
        service = self._service
        if self._protocol not in model.HTTP_PROTOCOLS:
            raise BadEntry(
                ROUTER,
                service,
                "Routes",
                f"routing requires an HTTP protocol ({', '.join(model.HTTP_PROTOCOLS)}), but the protocol of "
                f"{service!r} is {self._protocol or 'tcp'!r}: set Protocol in its service-defaults first",
            )
        fallback = self._start_node(service, "", ROUTER, service, "Routes")
        routes = [self._compile_route(part, f"Routes[{number}]") for number, part in enumerate(entry.routes)]
        routes.append(Route(Match(path_prefix="/"), fallback))
        return self._add(f"router:{service}.default.default", model.RouterNode(tuple(routes)), ROUTER, service)

    def _compile_route(self, part: RouteSchema, path: str) -> Route:
        destination = part.destination or Destination()
        service = destination.service or self._service
        node = self._start_node(service, destination.service_subset, ROUTER, self._service, f"{path}.Destination")
        return route_to(
            node, replace(part.http, methods=tuple(method.upper() for method in part.http.methods)), destination
        )

    # Splitter

    def _start_node(self, service: str, subset: str, kind: str, name: str, path: str) -> str:
        """Return the start node of a service or subset. ``kind``, ``name`` and ``path`` locate the reference."""
        if not (subset or self._port) and self._entry(SPLITTER, service) is not None:
            return self._splitter(service)
        return self._resolver(service, subset, kind, name, path)

    def _splitter(self, service: str) -> str:
        node = f"splitter:{service}.default.default"
        if node not in self._nodes:
            splits: dict[tuple[Any, ...], Split] = {}
            sticky = self._flatten(service, 1.0, HeaderChange(), HeaderChange(), (), splits)
            self._add(node, model.SplitterNode(tuple(splits.values()), sticky), SPLITTER, service)
        return node

    def _flatten(
        self,
        service: str,
        share: float,
        request: HeaderChange,
        response: HeaderChange,
        ancestors: tuple[str, ...],
        into: dict[tuple[Any, ...], Split],
    ) -> Sticky | UnsetType:
        """Add a splitter's splits to ``into``. Return its ``Sticky``, or else the first one of a nested splitter."""
        entry: SplitterEntry = self._entry(SPLITTER, service)
        sticky = from_fields_of(Sticky, entry.sticky) if entry.sticky is not None else UNSET
        ancestors = (*ancestors, service)
        if self._budget is not None and len(ancestors) > NESTING_MAX:
            raise OverBudget
        self._spend(len(entry.splits))
        for number, part in enumerate(entry.splits):
            path = f"Splits[{number}]"
            target_service = part.service or service
            if part.weight == 0:
                continue
            request_changes = merge_header_changes(request, part.request_headers)
            response_changes = merge_header_changes(response, part.response_headers)
            self._spend((_length(request_changes) + _length(response_changes)) // 8)
            is_nested = (
                not self._has_splitter_of(target_service, service)
                and not part.service_subset
                and self._entry(SPLITTER, target_service) is not None
            )
            if is_nested:
                if target_service in ancestors:
                    cycle = " -> ".join((*ancestors[ancestors.index(target_service) :], target_service))
                    raise BadEntry(
                        SPLITTER, service, f"{path}.Service", f"circular reference among splitters: {cycle}"
                    )
                nested = self._flatten(
                    target_service, share * part.weight / 100, request_changes, response_changes, ancestors, into
                )
                sticky = sticky or nested
                continue
            node = self._resolver(target_service, part.service_subset, SPLITTER, service, path)
            key = (node, _hashable(request_changes), _hashable(response_changes))
            weight = share * part.weight + (into[key].weight if key in into else 0.0)
            into[key] = Split(weight, node, request_changes, response_changes)
            if len(into) > SPLITS_MAX:
                raise BadEntry(SPLITTER, service, "Splits", f"expand to more than {SPLITS_MAX} targets")
        return sticky

    # Resolver

    def _resolver(self, service: str, subset: str, kind: str, name: str, path: str) -> str:
        target, entry = self._target(service, subset, self._cluster, kind, name, path)
        node = f"resolver:{target.id}"
        if node in self._nodes:
            return node
        resolver = model.ResolverNode(target.id)
        if entry is not None:
            self._spend(len(entry.load_balancer.hash_policies or ()) if entry.load_balancer is not None else 0)
            resolver = model.ResolverNode(
                target.id,
                failover=self._failover(target, entry),
                connect_timeout_s=parse_duration_s(entry.connect_timeout) or model.CONNECT_TIMEOUT_S,
                request_timeout_s=parse_duration_s(entry.request_timeout),
                balancing=_balancing(entry.load_balancer, entry.prioritize_by_locality),
            )
        return self._add(node, resolver, RESOLVER, target.service)

    def _target(
        self, service: str, subset: str, cluster: str, kind: str, name: str, path: str
    ) -> tuple[Target, ResolverEntry | None]:
        """Resolve a reference to its target, following redirects and default subsets."""
        visited = {service: None}
        self._spend(1)
        entry: ResolverEntry | None = self._entry(RESOLVER, service)
        while not peer_of(cluster) and entry is not None and (redirect := entry.redirect) is not None:
            cluster = self._cluster_in(redirect, cluster, service, "Redirect")
            target_service = redirect.service or service
            if peer_of(cluster):
                service = target_service
                break
            if target_service == service and redirect.service_subset in ("", subset):
                break  # the redirect points to the same target
            subset = redirect.service_subset
            kind, name, path = RESOLVER, service, "Redirect"
            if target_service == service:
                break
            if target_service in visited:
                text = f"circular redirect: {' -> '.join((*visited, target_service))}"
                raise BadEntry(RESOLVER, service, "Redirect.Service", text)
            visited[target_service] = None
            self._spend(1)
            service, entry = target_service, self._entry(RESOLVER, target_service)
        if peer_of(cluster):  # the peer's service is unrelated to a local one with the same name
            protocol = self._gateway_protocol(self._service)
            target = _new_target(service, self._datacenter, cluster, protocol=protocol, port=self._port)
            self._targets[target.id] = target
            return target, entry if entry is not None and entry.redirect is not None else None
        if entry is not None:
            subset = subset or entry.default_subset
        part = ((entry.subsets if entry is not None else None) or {}).get(subset)
        if subset and part is None:
            names = ", ".join((entry.subsets if entry is not None else None) or ()) or "none"
            raise BadEntry(
                kind,
                name,
                f"{path}.ServiceSubset",
                f"service {service!r} has no subset {subset!r} (its service-resolver defines: {names})",
            )
        self._require_same_protocol(service, kind, name, path)
        target = _new_target(
            service, self._datacenter, cluster, subset, part, self._gateway_protocol(service), self._port
        )
        defaults: DefaultsEntry | None = self._entry(DEFAULTS, service)
        if defaults is not None and defaults.ports and not is_listener(self._service):
            protocols = tuple((item.name, item.protocol) for item in defaults.ports if item.protocol)
            target = replace(target, port_protocols=protocols)
        self._targets[target.id] = target
        return target, entry

    def _gateway_protocol(self, service: str) -> str:
        return self._protocol_of(service) if self._at_gateway and not is_listener(service) else ""

    def _require_same_protocol(self, service: str, kind: str, name: str, path: str) -> None:
        if self._awaits_protocol and self._protocol_of(service) in model.HTTP_PROTOCOLS:
            self._protocol = self._protocol_of(service)
        self._awaits_protocol = False
        ours, theirs = self._protocol or "tcp", self._protocol_of(service) or "tcp"
        if ours != theirs and not self._at_gateway:  # a gateway serves several protocols on one port
            raise BadEntry(
                kind,
                name,
                f"{path}.Service",
                f"{service!r} has the protocol {theirs!r}, but {self._service!r} has {ours!r}: they must be the same",
            )

    def _failover(self, target: Target, entry: ResolverEntry) -> tuple[str, ...]:
        by_subset = entry.failover or {}
        subset = target.subset if target.subset in by_subset else "*"
        item = by_subset.get(subset)
        if item is None:
            return ()
        path = f"Failover[{subset!r}]"
        references = [(f"{path}.Targets[{n}]", part) for n, part in enumerate(item.targets or ())] or [
            (path, Redirect(service=item.service, service_subset=item.service_subset, datacenter=datacenter))
            for datacenter in dict.fromkeys(item.datacenters or ("",))
        ]
        self._spend(len(item.datacenters or ()) // 8)
        target_ids: dict[str, None] = {}
        for where, part in references:
            service = part.service or target.service
            # A failover to the service itself keeps the current subset, so it adds no target.
            subset = part.service_subset or (target.subset if service == target.service else "")
            cluster = self._cluster_in(part, target.cluster, target.service, where)
            failover_target, _ = self._target(service, subset, cluster, RESOLVER, target.service, where)
            if failover_target.id != target.id:
                target_ids[failover_target.id] = None
        return tuple(target_ids)

    def _cluster_in(self, reference: Redirect, default: str, service: str, path: str) -> str:
        """Return the cluster that a redirect or a failover target selects."""
        if not (reference.datacenter or reference.peer):
            return default
        cluster = cluster_of(reference.datacenter, reference.peer, self._datacenter)
        if not self._rules.allows_linked_clusters and (reference.peer or reference.datacenter != self._datacenter):
            text = (
                f"calls to {describe_cluster(cluster or reference.datacenter)} need feature level 2: upgrade all "
                "servers first"
            )
            raise BadEntry(RESOLVER, service, path, text)
        return cluster


def _balancing(balancer: LoadBalancer | None, locality: dict[str, Any] | None) -> Balancing:
    mode = next((value for key, value in (locality or {}).items() if key.lower() == "mode"), "")
    preference = "zone" if mode == "failover" else ""
    if balancer is None:
        return Balancing(locality=preference)
    ring = balancer.ring_hash_config or RingConfig()
    return Balancing(
        policy=balancer.policy,
        locality=preference,
        choice_count=(balancer.least_request_config or LeastRequestConfig()).choice_count,
        ring_size_min=ring.minimum_ring_size,
        ring_size_max=ring.maximum_ring_size,
        hash_policies=tuple(
            HashPolicy(
                field=part.field,
                field_value=part.field_value,
                source_ip=part.source_ip,
                terminal=part.terminal,
                cookie_ttl_s=parse_duration_s(part.cookie_config.ttl) if part.cookie_config is not None else 0.0,
                cookie_session=part.cookie_config is not None and part.cookie_config.session,
                cookie_path=part.cookie_config.path if part.cookie_config is not None else "",
            )
            for part in balancer.hash_policies or ()
        ),
    )


def merge_header_changes(first: HeaderChange, second: HeaderChange | None) -> HeaderChange:
    """Merge two consecutive changes into one. This is exact if they name different headers."""
    if second is None:
        return first
    if not first:
        return second
    return HeaderChange({**first.add, **second.add}, {**first.set, **second.set}, (*first.remove, *second.remove))


def _length(change: HeaderChange) -> int:
    return len(change.add) + len(change.set) + len(change.remove)


def _hashable(change: HeaderChange) -> tuple[Any, ...]:
    return tuple(sorted(change.add.items())), tuple(sorted(change.set.items())), change.remove
