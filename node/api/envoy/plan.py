"""An upstream's compiled plan as Envoy's clusters and routes: router, splitter, resolver, failover. Pure.

Each resolver becomes a cluster with priorities: the target's instances, then those of each failover target. Envoy
uses the next priority only when no instance of the previous one is healthy, as a Lictor sidecar does.
"""

import re

from node.api.envoy.permissions import value_matcher
from node.api.envoy.rewrite_guards import rejected_before
from node.api.envoy.route_view import alias_matches, parameter_matches
from node.api.envoy.settings import seconds
from node.api.envoy.types import EnvoyConfig, extension
from proxy.matching.header_lookup import with_protocol_case
from raftstate.model.proxy.plan import (
    NO_TIMEOUT_S,
    HeaderChange,
    Match,
    Plan,
    ResolverNode,
    Route,
    RouterNode,
    SplitterNode,
    Target,
)
from raftstate.model.rows.intention import HeaderMatch

_NOT_DELIVERED = ("connect-failure", "refused-stream", "reset-before-request")
_OTHER_INSTANCE = extension(
    "envoy.retry_host_predicates.previous_hosts",
    "envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate",
)
DEFAULT_RETRY: EnvoyConfig = {
    "retry_on": ",".join(_NOT_DELIVERED),
    "num_retries": 2,
    "retry_host_predicate": [_OTHER_INSTANCE],
    "host_selection_retry_max_attempts": 20,
}
"""Retries only requests that cannot have reached an app. A retry prefers another instance."""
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
            for match, alias in rejected_before(route, node.routes[:position]):
                rule = http_match(match)
                if alias:
                    rule.setdefault("dynamic_metadata", []).append(alias_matches(route.match.path_prefix, alias))
                routes.append({"match": rule, "direct_response": _BAD_REWRITE})
            routes.append(_route(plan, upstream, route))
        return routes
    return [_route(plan, upstream, Route(match=Match(), next_node=plan.start))]


def _route(plan: Plan, upstream: str, route: Route) -> EnvoyConfig:
    action: EnvoyConfig = {"timeout": _timeout(route.request_timeout_s), "retry_policy": _retry(route)}
    if route.idle_timeout_s:
        action["idle_timeout"] = _timeout(route.idle_timeout_s)
    if route.prefix_rewrite:
        action |= _rewrite(route)
    action |= _destination(plan, upstream, route)
    return {
        "match": http_match(route.match),
        "route": action,
        # Envoy would apply these after those of a split, so each split has them instead.
        **({} if "weighted_clusters" in action else _headers("request", route.request_headers)),
        **_headers("response", route.response_headers),
    }


def _timeout(timeout_s: float) -> str:
    """For Envoy, 0 turns a route's timeout off."""
    return seconds(0 if timeout_s == NO_TIMEOUT_S else timeout_s)


def _destination(plan: Plan, upstream: str, route: Route) -> EnvoyConfig:
    node = plan.nodes.get(route.next_node)
    if isinstance(node, SplitterNode):
        clusters = [
            {
                "name": node_cluster(upstream, split.next_node),
                "weight": _weight(split.weight),
                **_headers("request", route.request_headers, split.request_headers),
                **_headers("response", split.response_headers),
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
        rule["dynamic_metadata"] = [parameter_matches(item) for item in match.query_param]
    return rule


def _header(condition: HeaderMatch) -> EnvoyConfig:
    rule: EnvoyConfig = {"name": condition.name}
    if condition.invert:
        rule |= {"invert_match": True, "treat_missing_header_as_empty": not condition.present}
    if condition.present:
        return {**rule, "present_match": True}
    return {**rule, "string_match": value_matcher(with_protocol_case(condition))}


def _rewrite(route: Route) -> EnvoyConfig:
    """Return the rewrite that joins the new prefix and the rest as :func:`proxy.http.rewrite.rewrite_target` does."""
    prefix = route.match.path_prefix
    substitution = route.prefix_rewrite.replace("\\", "\\\\")
    if route.match.path_regex:
        pattern = "^.+"
    elif prefix and route.prefix_rewrite.endswith("/"):
        pattern = f"(?i)^{re.escape(prefix)}/?"
    elif prefix.endswith("/"):
        pattern = f"(?i)^{re.escape(prefix[:-1])}(?:/$|/?(/))"
        substitution += r"\1"
    else:
        return {"prefix_rewrite": route.prefix_rewrite}
    return {"regex_rewrite": {"pattern": {"regex": pattern}, "substitution": substitution}}


def _retry(route: Route) -> EnvoyConfig:
    reasons = [*route.retry_on, *_NOT_DELIVERED]
    if route.retry_on_status_codes:
        reasons.append("retriable-status-codes")
    rule = DEFAULT_RETRY | {"retry_on": ",".join(dict.fromkeys(reasons))}
    if route.num_retries:
        rule["num_retries"] = route.num_retries
    if route.retry_on_status_codes:
        rule["retriable_status_codes"] = list(route.retry_on_status_codes)
    return rule


def _headers(side: str, *changes: HeaderChange) -> EnvoyConfig:
    """Return the fields that apply changes to a request or response in order. Envoy removes before it adds."""
    rows: list[EnvoyConfig] = []
    for change in changes:
        removed = {name.lower() for name in (*change.remove, *change.set)}
        rows = [row for row in rows if row["header"]["key"].lower() not in removed]
        rows += [_added(key, value, "OVERWRITE_IF_EXISTS_OR_ADD") for key, value in change.set.items()]
        rows += [_added(key, value, "APPEND_IF_EXISTS_OR_ADD") for key, value in change.add.items()]
    fields = {"add": rows, "remove": [name for change in changes for name in change.remove]}
    return {f"{side}_headers_to_{verb}": items for verb, items in fields.items() if items}


def _added(name: str, value: str, action: str) -> EnvoyConfig:
    row = {"header": {"key": name, "value": value.replace("%", "%%")}, "append_action": action}
    return row if value else {**row, "keep_empty_value": True}


def _weight(percent: float) -> int:
    return round(percent * 100)
