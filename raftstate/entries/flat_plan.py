"""Flattens a listener's plan (discovery chain) into one router, for agents and gateways of release 0.3.0. Pure.

That release does not support `Plan.http_routes`. Each match becomes a route with a regular expression for the
``Host`` header, which covers as many of the route's hostnames as it can. Release 0.3.0 follows only one router per
request, so a backend service's own router is skipped.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Any

from msgspec.structs import replace

from raftstate.entries.compiler import Budget, OverBudget, merge_header_changes
from raftstate.model.proxy.plan import (
    GatewayRule,
    Node,
    Plan,
    ResolverNode,
    Route,
    RouterNode,
    Split,
    SplitterNode,
    precedence,
)
from raftstate.model.rows.intention import HeaderMatch
from raftstate.model.wire import to_msgpack

BYTES_MAX = 32 << 20
"""The maximum size of a flat plan, which repeats hostnames and filters for each match."""
PATTERN_CHARS_MAX = 4000
"""The maximum length of one hostname expression, which must compile within RE2's memory limit."""
UPGRADE = "upgrade the gateway and its agent"
"""The suffix of the error message for a plan that release 0.3.0 cannot serve."""


def flat_plan(plan: Plan) -> Plan:
    """Return an equivalent plan without ``http_routes``. It has ``error`` set if it would be too large."""
    if plan.client_addresses or any(
        rule.action.guards for route in plan.http_routes.values() for rule in route.rules
    ):
        text = (
            f"listener {plan.service} uses ClientAddresses or ForwardAuth, which release 0.3.0 cannot enforce: "
            f"{UPGRADE}"
        )
        return Plan(plan.service, default=False, error=text)
    if plan.port_feature:
        text = f"listener {plan.service} uses {plan.port_feature}, which release 0.3.0 does not support: {UPGRADE}"
        return Plan(plan.service, default=False, error=text)
    if not plan.http_routes:
        return plan
    try:
        return _Flattener(plan).flat()
    except OverBudget:
        text = f"the routes of listener {plan.service} are too large for release 0.3.0: {UPGRADE}"
        return Plan(plan.service, default=False, error=text)


class _Flattener:
    def __init__(self, plan: Plan) -> None:
        self._plan, self._byte_budget = plan, Budget(BYTES_MAX)
        self._nodes: dict[str, Node] = {}
        self._no_route = self._skip_router(plan.start)

    def flat(self) -> Plan:
        plan = self._plan
        ranked_routes: list[tuple[Any, Route]] = []
        for name, route in sorted(plan.http_routes.items()):
            hosts = list(_host_conditions(route.hosts))
            for number, rule in enumerate(route.rules):
                next_node = self._node_of(rule, f"splitter:{plan.service}/{name}/{number}.default.default")
                action = replace(rule.action, next_node=next_node)
                if _changes_url(rule):  # ignoring the change would expose other paths of the service
                    action = replace(action, next_node=self._no_route, redirect=None)
                ranked_routes += self._routes(
                    rule, replace(action, jwt=plan.jwt) if rule.listener_jwt else action, hosts
                )
        ranked_routes.sort(key=itemgetter(0))  # stable: routes of equal rank stay in the order of their entries
        start_router = plan.nodes[plan.start]
        assert isinstance(start_router, RouterNode)
        self._copy_node(self._no_route)
        nodes = {
            **self._nodes,
            plan.start: RouterNode((*(route for _, route in ranked_routes), *start_router.routes)),
        }
        resolvers = (node for node in nodes.values() if isinstance(node, ResolverNode))
        targets = {id: plan.targets[id] for node in resolvers for id in (node.target, *node.failover)}
        return Plan(plan.service, plan.protocol, plan.start, nodes, targets, default=False)

    def _routes(
        self, rule: GatewayRule, action: Route, hosts: list[tuple[Any, tuple[HeaderMatch, ...]]]
    ) -> Iterator[tuple[Any, Route]]:
        for match in rule.matches:
            for rank, condition in hosts:
                route = replace(action, match=replace(match, header=(*match.header, *condition)))
                self._byte_budget.spend(len(to_msgpack(route)))
                yield (rank, precedence(match)), route

    def _node_of(self, rule: GatewayRule, name: str) -> str:
        """Return the node for a rule's requests; its backends become a splitter called ``name``."""
        if not rule.backends:
            return self._no_route
        splits = []
        for backend in rule.backends:
            start = self._skip_router(self._plan.start_nodes.get(backend.service, self._no_route))
            if len(rule.backends) == 1 and not (backend.request_headers or backend.response_headers):
                return self._copy_node(start)
            node = self._plan.nodes[start]
            for inner in node.splits if isinstance(node, SplitterNode) else (Split(100.0, start),):
                request = merge_header_changes(backend.request_headers, inner.request_headers)
                response = merge_header_changes(backend.response_headers, inner.response_headers)
                splits.append(
                    Split(backend.weight * inner.weight / 100, self._copy_node(inner.next_node), request, response)
                )
                self._byte_budget.spend(len(to_msgpack(splits[-1])))
        self._nodes[name] = SplitterNode(tuple(splits))
        return name

    def _skip_router(self, name: str) -> str:
        node = self._plan.nodes[name]
        return node.routes[-1].next_node if isinstance(node, RouterNode) else name

    def _copy_node(self, name: str) -> str:
        """Copy a splitter or resolver into the flat plan, with the nodes below it."""
        if name not in self._nodes:
            node = self._nodes[name] = self._plan.nodes[name]
            for split in node.splits if isinstance(node, SplitterNode) else ():
                self._copy_node(split.next_node)
        return name


def _changes_url(rule: GatewayRule) -> bool:
    """Whether a rule has a rewrite or redirect that release 0.3.0 cannot apply."""
    redirect = rule.action.redirect
    return (
        (redirect is not None and redirect.path is not None)
        or any(backend.redirect is not None for backend in rule.backends)
        or any(item.host_rewrite or item.prefix_rewrite or item.path_rewrite is not None for item in rule.all_filters)
    )


def _host_conditions(hosts: Iterable[str]) -> Iterator[tuple[Any, tuple[HeaderMatch, ...]]]:
    """Yield conditions that together match the hosts, each with its rank: names, longer wildcards, then ``*``."""
    by_rank: dict[tuple[int, int], list[str]] = {}
    for host in hosts:
        if host == "*":
            yield (2, 0), ()
        else:
            rank = (1, -len(host)) if "*" in host else (0, 0)
            by_rank.setdefault(rank, []).append("[^:]+".join(map(re.escape, host.split("*"))))
    for rank, patterns in by_rank.items():
        step = max(1, PATTERN_CHARS_MAX // max(map(len, patterns)))
        for start in range(0, len(patterns), step):
            names = "|".join(patterns[start : start + step])
            yield rank, (HeaderMatch("host", regex=rf"(?i)(?:{names})\.*(?::.*)?"),)
