"""Formats a discovery chain (routes, splits and targets) for ``lictor config chain``. No I/O.

web (http)
  path /admin…, method GET       -> /… at subset v2 of web; 3 retries; timeout 2s
  default                        -> splitter of web
splitter of web
  90 %                           -> subset v1 of web
  10 %                           -> subset v2 of web
subset v1 of web                 Service.Meta.version == v1
"""

from collections.abc import Iterator, Mapping
from typing import Any

from raftstate.model.values.clusters import cluster_of, describe_service
lazy from node.api.client.results import Chain, ChainNode

_WIDTH = 40


def format_chain(chain: Chain) -> list[str]:
    """Return the lines for a ``Chain`` of the API's ``/v1/discovery-chain``."""
    formatter = _ChainFormatter(chain)
    lines = [f"{chain['ServiceName']} ({chain['Protocol']})"]
    if chain.get("Error"):
        return [*lines, f"  calls cannot be routed: {chain['Error']}"]
    start = chain["Nodes"][chain["StartNode"]]
    lines += (
        formatter.routes(start) if start["Type"] == "router" else [_row("all", formatter.label(chain["StartNode"]))]
    )
    for name, node in sorted(chain["Nodes"].items()):
        if node["Type"] == "splitter":
            lines += [formatter.label(name), *formatter.splits(node)]
    for name, node in sorted(chain["Nodes"].items()):
        if node["Type"] == "resolver":
            lines.append(f"{formatter.label(name):<{_WIDTH}}{'; '.join(formatter.resolver(node))}".rstrip())
    return lines


def _row(match: str, target: str) -> str:
    return (
        f"  {match:<{_WIDTH - 2}}-> {target}" if len(match) < _WIDTH - 2 else f"  {match}\n{'':{_WIDTH}}-> {target}"
    )


class _ChainFormatter:
    """Describes the nodes of one chain."""

    def __init__(self, chain: Chain) -> None:
        self._nodes = chain["Nodes"]
        self._targets = chain["Targets"]
        self._datacenter = chain["Datacenter"]

    def label(self, name: str) -> str:
        """Return a node's display name, such as ``splitter of web`` or ``subset v1 of web``."""
        node = self._nodes[name]
        if node["Type"] == "resolver":
            return self.target(node["Resolver"]["Target"])
        return f"{node['Type']} of {node['Name'].partition('.')[0]}"

    def target(self, id: str) -> str:
        target = self._targets[id]
        subset = target.get("ServiceSubset")
        cluster = cluster_of(target.get("Datacenter") or "", target.get("Peer") or "", self._datacenter)
        service = describe_service(target["Service"], cluster)
        return f"subset {subset} of {service}" if subset else service

    def routes(self, router: ChainNode) -> Iterator[str]:
        *routes, last = router["Routes"]
        for route in routes:
            definition = route["Definition"]
            action = "; ".join((self.label(route["NextNode"]), *_settings(definition.get("Destination") or {})))
            yield _row(", ".join(_matches((definition.get("Match") or {}).get("HTTP") or {})) or "all", action)
        yield _row("default" if routes else "all", self.label(last["NextNode"]))

    def splits(self, splitter: ChainNode) -> Iterator[str]:
        for field, name in splitter.get("Sticky", {}).items():
            yield "  sticky by client address" if field == "SourceIP" else f"  sticky by {field.lower()} {name}"
        for split in splitter["Splits"]:
            action = "; ".join((self.label(split["NextNode"]), *_header_changes(split["Definition"])))
            yield _row(f"{split['Weight']:g} %", action)

    def resolver(self, node: ChainNode) -> Iterator[str]:
        resolver = node["Resolver"]
        subset = self._targets[resolver["Target"]]["Subset"]
        if subset.get("Filter"):
            yield subset["Filter"]
        if subset.get("OnlyPassing"):
            yield "passing only"
        yield f"connect timeout {resolver['ConnectTimeout']}"
        if resolver.get("RequestTimeout"):
            yield f"request timeout {resolver['RequestTimeout']}"
        balancer = node.get("LoadBalancer")
        if balancer and balancer.get("Policy"):
            hash_keys = [_hash_key(part) for part in balancer.get("HashPolicies") or ()]
            yield balancer["Policy"] + (f" by {', '.join(hash_keys)}" if hash_keys else "")
        failover_targets = [self.target(id) for id in (resolver.get("Failover") or {}).get("Targets") or ()]
        if failover_targets:
            yield f"failing over to {', then '.join(failover_targets)}"


def _matches(http: Mapping[str, Any]) -> Iterator[str]:
    case_note = " (case-insensitive)" if http.get("CaseInsensitive") else ""
    for field, template in (("PathExact", "path {}"), ("PathPrefix", "path {}…"), ("PathRegex", "path ~ {}")):
        if http.get(field):
            yield template.format(http[field]) + case_note
    if http.get("Methods"):
        yield f"method {' or '.join(http['Methods'])}"
    for part in http.get("Header") or ():
        yield f"header {part['Name']} {_condition(part)}"
    for part in http.get("QueryParam") or ():
        yield f"query {part['Name']} {_condition(part)}"


def _condition(part: Mapping[str, Any]) -> str:
    templates = {"Exact": "= {}", "Prefix": "= {}…", "Suffix": "= …{}", "Contains": "= …{}…", "Regex": "~ {}"}
    text = next((template.format(part[field]) for field, template in templates.items() if part.get(field)), "present")
    return ("not " if part.get("Invert") else "") + text + (" (case-insensitive)" if part.get("IgnoreCase") else "")


def _settings(destination: Mapping[str, Any]) -> Iterator[str]:
    if destination.get("PrefixRewrite"):
        yield f"rewritten to {destination['PrefixRewrite']}"
    if destination.get("RequestTimeout"):
        yield f"request timeout {destination['RequestTimeout']}"
    if destination.get("IdleTimeout"):
        yield f"idle timeout {destination['IdleTimeout']}"
    if destination.get("NumRetries"):
        causes = [*destination.get("RetryOn", ()), *map(str, destination.get("RetryOnStatusCodes", ()))]
        causes += ["connect-failure"] if destination.get("RetryOnConnectFailure") else []
        yield f"{destination['NumRetries']} retries" + (f" on {', '.join(causes)}" if causes else "")
    yield from _header_changes(destination)


def _header_changes(part: Mapping[str, Any]) -> Iterator[str]:
    for field, direction in (("RequestHeaders", "request"), ("ResponseHeaders", "response")):
        change = part.get(field) or {}
        names = [f"+{name}" for name in change.get("Add") or {}] + [f"={name}" for name in change.get("Set") or {}]
        names += [f"-{name}" for name in change.get("Remove") or ()]
        if names:
            yield f"{direction} headers {' '.join(names)}"


def _hash_key(part: Mapping[str, Any]) -> str:
    return "source address" if part.get("SourceIP") else f"{part.get('Field')} {part.get('FieldValue')}"
