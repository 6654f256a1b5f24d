"""An upstream's compiled plan as Envoy's clusters and routes: router, splitter, resolver, failover. Pure.

Each resolver becomes a cluster with priorities: the target's instances, then those of each failover target. Envoy
uses the next priority only when no instance of the previous one is healthy, as a Lictor sidecar does.
"""

from __future__ import annotations

from typing import Any

from node.api.envoy.rewrite_guards import rejected_before
from node.api.envoy.settings import seconds
from node.api.envoy.types import EnvoyConfig
from raftstate.model.proxy.plan import (
    HeaderChange,
    Match,
    Plan,
    QueryCondition,
    ResolverNode,
    Route,
    RouterNode,
    SplitterNode,
    Target,
)
from raftstate.model.rows.intention import HeaderMatch

DEFAULT_RETRY: EnvoyConfig = {"retry_on": "connect-failure,refused-stream,reset-before-request", "num_retries": 2}
"""Retries only requests that cannot have reached an app."""
_BAD_REWRITE = {"status": 400, "body": {"inline_string": "the rewritten path could belong to another route"}}


def resolvers(plan: Plan) -> dict[str, ResolverNode]:
    """Return the plan's resolvers by node name; none if no call can be made."""
    if plan.error:
        return {}
    return {name: node for name, node in sorted(plan.nodes.items()) if isinstance(node, ResolverNode)}


def node_cluster(upstream: str, node: str) -> str:
    """Return the name of a resolver's cluster; ``upstream`` is the upstream's own name."""
    return f"{upstream}|{node.removeprefix('resolver:')}"


def targets(plan: Plan, node: ResolverNode) -> list[Target]:
    """Return the targets that a resolver may route to, in order of preference."""
    ids = [node.target, *node.failover]
    return [plan.targets[item] for item in ids if item in plan.targets]


def tcp_destination(plan: Plan, upstream: str) -> EnvoyConfig:
    """Return the cluster or the weighted clusters of a TCP proxy."""
    node = plan.nodes.get(plan.start)
    if plan.error or node is None or isinstance(node, RouterNode):
        return {"cluster": upstream}  # no cluster has that name, so the connection is closed
    if isinstance(node, ResolverNode):
        rule: EnvoyConfig = {"cluster": node_cluster(upstream, plan.start)}
        if any(part.source_ip for part in node.balancing.hash_policies):
            rule["hash_policy"] = [{"source_ip": {}}]
        return rule
    clusters = [
        {"name": node_cluster(upstream, split.next_node), "weight": _weight(split.weight)} for split in node.splits
    ]
    return {"weighted_clusters": {"clusters": [cluster for cluster in clusters if cluster["weight"]]}}


def http_routes(plan: Plan, upstream: str) -> list[EnvoyConfig]:
    """Return the routes of an HTTP upstream; the first match applies."""
    node = plan.nodes.get(plan.start)
    if plan.error or node is None:
        text = f"no route to {plan.service}: {plan.error or 'its discovery chain is empty'}"
        return [{"match": {"prefix": "/"}, "direct_response": {"status": 503, "body": {"inline_string": text}}}]
    if isinstance(node, RouterNode):
        routes: list[EnvoyConfig] = []
        for position, route in enumerate(node.routes):
            rejected = rejected_before(route, node.routes[:position])
            routes += ({"match": http_match(match), "direct_response": _BAD_REWRITE} for match in rejected)
            routes.append(_route(plan, upstream, route))
        return routes
    return [_route(plan, upstream, Route(match=Match(), next_node=plan.start))]


def _route(plan: Plan, upstream: str, route: Route) -> EnvoyConfig:
    action: EnvoyConfig = {"timeout": seconds(route.request_timeout_s), "retry_policy": _retry(route)}
    if route.idle_timeout_s:
        action["idle_timeout"] = seconds(route.idle_timeout_s)
    if route.prefix_rewrite:
        action |= _rewrite(route)
    action |= _destination(plan, upstream, route)
    return {
        "match": http_match(route.match),
        "route": action,
        **_headers(route.request_headers, route.response_headers),
    }


def _destination(plan: Plan, upstream: str, route: Route) -> EnvoyConfig:
    node = plan.nodes.get(route.next_node)
    if isinstance(node, SplitterNode):
        clusters = [
            {
                "name": node_cluster(upstream, split.next_node),
                "weight": _weight(split.weight),
                **_headers(split.request_headers, split.response_headers),
            }
            for split in node.splits
        ]
        first = next((plan.nodes[split.next_node] for split in node.splits if split.next_node in plan.nodes), None)
        return {
            "weighted_clusters": {"clusters": [s for s in clusters if s["weight"]]},
            **_resolver_rule(first, route),
        }
    return {"cluster": node_cluster(upstream, route.next_node), **_resolver_rule(node, route)}


def _resolver_rule(node: object, route: Route) -> EnvoyConfig:
    if not isinstance(node, ResolverNode):
        return {}
    rule: EnvoyConfig = {}
    if not route.request_timeout_s and node.request_timeout_s:
        rule["timeout"] = seconds(node.request_timeout_s)
    policies = []
    for part in node.balancing.hash_policies:
        if part.source_ip:
            item: EnvoyConfig = {"connection_properties": {"source_ip": True}}
        elif part.field == "header":
            item = {"header": {"header_name": part.field_value}}
        elif part.field == "cookie":
            item = {"cookie": {"name": part.field_value}}
            if part.cookie_session or part.cookie_ttl_s:
                item["cookie"] |= {"ttl": seconds(part.cookie_ttl_s), "path": part.cookie_path}
        else:
            item = {"query_parameter": {"name": part.field_value}}
        policies.append({**item, "terminal": part.terminal})
    if policies:
        rule["hash_policy"] = policies
    return rule


def http_match(match: Match) -> EnvoyConfig:
    """Return a route's request matcher."""
    rule: EnvoyConfig = {"case_sensitive": False} if match.case_insensitive else {}
    if match.path_exact:
        rule["path"] = match.path_exact
    elif match.path_regex:
        flag = "(?i)" if match.case_insensitive else ""
        rule = {"safe_regex": {"regex": flag + match.path_regex}}
    else:
        rule["prefix"] = match.path_prefix or "/"
    headers = [_header(item) for item in match.header]
    if match.methods:
        regex = "|".join(sorted({method.upper() for method in match.methods}))
        headers.append({"name": ":method", "string_match": {"safe_regex": {"regex": regex}}})
    if headers:
        rule["headers"] = headers
    if match.query_param:
        rule["query_parameters"] = [_query(item) for item in match.query_param]
    return rule


def _header(condition: HeaderMatch) -> EnvoyConfig:
    rule: EnvoyConfig = {"name": condition.name}
    if condition.invert:
        rule |= {"invert_match": True, "treat_missing_header_as_empty": not condition.present}
    if condition.present:
        return {**rule, "present_match": True}
    kind = next(
        kind
        for kind in ("exact", "prefix", "suffix", "contains", "regex")
        if getattr(condition, kind) or kind == "regex"
    )
    value = getattr(condition, kind)
    if kind == "regex":
        return {**rule, "string_match": {"safe_regex": {"regex": ("(?i)" if condition.ignore_case else "") + value}}}
    return {**rule, "string_match": {kind: value, "ignore_case": condition.ignore_case}}


def _query(condition: QueryCondition) -> EnvoyConfig:
    if condition.regex:
        return {"name": condition.name, "string_match": {"safe_regex": {"regex": condition.regex}}}
    if condition.exact:
        return {"name": condition.name, "string_match": {"exact": condition.exact}}
    return {"name": condition.name, "present_match": True}


def _rewrite(route: Route) -> EnvoyConfig:
    if route.match.path_regex:
        pattern = ("(?i)" if route.match.case_insensitive else "") + route.match.path_regex
        substitution = route.prefix_rewrite.replace("\\", "\\\\")
        return {"regex_rewrite": {"pattern": {"regex": pattern}, "substitution": substitution}}
    return {"prefix_rewrite": route.prefix_rewrite}


def _retry(route: Route) -> EnvoyConfig:
    reasons = list(route.retry_on)
    if route.retry_on_connect_failure and "connect-failure" not in reasons:
        reasons.append("connect-failure")
    if route.retry_on_status_codes:
        reasons.append("retriable-status-codes")
    if not reasons:
        return {**DEFAULT_RETRY, "num_retries": route.num_retries or DEFAULT_RETRY["num_retries"]}
    rule: EnvoyConfig = {"retry_on": ",".join(reasons), "num_retries": route.num_retries or 1}
    if route.retry_on_status_codes:
        rule["retriable_status_codes"] = list(route.retry_on_status_codes)
    return rule


def _headers(request: HeaderChange, response: HeaderChange) -> EnvoyConfig:
    rule: EnvoyConfig = {}
    for side, change in (("request", request), ("response", response)):
        rows: list[dict[str, Any]] = [
            {"header": {"key": key, "value": value.replace("%", "%%")}, "append_action": action}
            for action, pairs in (("OVERWRITE_IF_EXISTS_OR_ADD", change.set), ("APPEND_IF_EXISTS_OR_ADD", change.add))
            for key, value in pairs.items()
        ]
        if rows:
            rule[f"{side}_headers_to_add"] = rows
        if change.remove:
            rule[f"{side}_headers_to_remove"] = list(change.remove)
    return rule


def _weight(percent: float) -> int:
    return round(percent * 100)
