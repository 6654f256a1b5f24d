"""The changes of behavior in each release, as rules that find the objects which they affect.

A change that gives a stored object or a registration another effect needs a rule here, and a line in the upgrade
notes of ``CHANGELOG.md``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from cli.errors import CliError, NoAgent
from cli.upgrade.inventory import Inventory
from node.diagnosis import pitfalls
from raftstate.model.wire import Wire


class Affected(NamedTuple):
    """An object that behaves differently after the upgrade."""

    kind: str
    name: str
    change: str
    remedy: str = ""


class Change(Wire, frozen=True):
    """An affected object, and the release that changes it."""

    release: str
    kind: str
    name: str
    change: str
    remedy: str


class Preview(Wire, frozen=True):
    """What an upgrade changes."""

    changes: list[Change]
    unchecked: list[str]
    """Why the list may be incomplete."""


Rule = Callable[[Inventory], Iterable[Affected]]
_RULES: list[tuple[str, Rule]] = []


def preview(inventory: Inventory, versions: Iterable[str]) -> Preview:
    """Apply the rules of every release that one of the versions, those of the cluster's agents, does not include."""
    oldest = min(map(_numbers, versions))
    changes: list[Change] = []
    unchecked: dict[str, None] = {}
    for release, rule in _RULES:
        if oldest < _numbers(release):
            try:
                changes += (Change(release, *affected) for affected in rule(inventory))
            except NoAgent:
                raise
            except CliError as error:
                unchecked[str(error)] = None
    if inventory.is_filtered:
        unchecked["ACLs hide some objects from this token. Pass one that can read everything"] = None
    return Preview(sorted(changes, key=lambda item: (item.kind, item.name)), list(unchecked))


def _numbers(version: str) -> tuple[int, ...]:
    """Return the numbers of a version; those of the first one for a range, and none if it is unknown."""
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def _since(release: str) -> Callable[[Rule], Rule]:
    def register(rule: Rule) -> Rule:
        _RULES.append((release, rule))
        return rule

    return register


def _setting(release: str, kind: str, path: str, change: str, remedy: str = "") -> None:
    """Add a rule for the entries that have a value at a path of keys, such as ``Rules.Filters.RetryFilter``."""

    @_since(release)
    def rule(inventory: Inventory) -> Iterator[Affected]:
        for name, entry in inventory.entries(kind):
            if any(_values(entry, path)):
                yield Affected(kind, name, change, remedy)


def _values(value: Any, path: str) -> Iterator[Any]:
    """Yield the values at a path of keys. The path continues in each item of a list."""
    key, _, rest = path.partition(".")
    if isinstance(value, list):
        for item in value:
            yield from _values(item, path)
    elif not path:
        yield value
    elif isinstance(value, Mapping) and value.get(key) is not None:
        yield from _values(value[key], rest)


# 0.4.0


@_since("0.4.0")
def _routers_at_gateways(inventory: Inventory) -> Iterator[Affected]:
    evidence = inventory.evidence
    routed = {(item.service, item.gateway) for item in pitfalls.http_backends(evidence)}
    for service, gateway in sorted(routed):
        if evidence.lookup("service-router", service):
            yield Affected("service-router", service, f"the gateway {gateway} starts to follow it")
    for item in pitfalls.partly_denied_routes(evidence, inventory.access):
        yield Affected(*item.entry, item.text, item.remedy)


@_since("0.4.0")
def _wildcard_protocols(inventory: Inventory) -> Iterator[Affected]:
    for gateway, _ in inventory.entries("ingress-gateway"):
        for port, service in pitfalls.left_out_by_wildcards(inventory.evidence, inventory.access, gateway):
            change = f"the wildcard on port {port} stops exposing {service}, whose protocol is not the listener's"
            yield Affected("ingress-gateway", gateway, change, f"add a listener with the protocol of {service}")


@_since("0.4.0")
def _forwarded_for(inventory: Inventory) -> Iterator[Affected]:
    for item in pitfalls.untrusted_forwarders(inventory.evidence, inventory.access):
        yield Affected(*item.entry, item.text, f"once the servers are upgraded, and before the agents: {item.remedy}")


@_since("0.4.0")
def _gateway_settings(inventory: Inventory) -> Iterator[Affected]:
    defaults = dict(inventory.entries("service-defaults"))
    for kind in ("api-gateway", "ingress-gateway"):
        for name, _ in inventory.entries(kind):
            remedy = "check the IPv6 firewall, or start it with -bind-address 0.0.0.0"
            yield Affected(kind, name, "the gateway listens on IPv6 as well as IPv4", remedy)
            if any(_values(defaults.get(name), "UpstreamConfig")):
                change = "the gateway applies Overrides, and counts Limits per service instead of per listener"
                yield Affected("service-defaults", name, change)


@_since("0.4.0")
def _tokens_in_cookies(inventory: Inventory) -> Iterator[Affected]:
    for name, entry in inventory.entries("jwt-provider"):
        if any(_values(entry, "Locations.Cookie")):
            remedy = "to remove it from requests, set Forward = false on the location after the upgrade"
            yield Affected("jwt-provider", name, "a JWT in a cookie is forwarded to the application", remedy)


@_since("0.4.0")
def _negated_matches(inventory: Inventory) -> Iterator[Affected]:
    for rule in inventory.read("/v1/acl/binding-rules") or ():
        if re.search(r"\bnot\b.*\bmatches\b", selector := rule.get("Selector") or "") and "list." in selector:
            change = "a negated `matches` on a list claim admits no login, instead of all"
            yield Affected("binding-rule", rule["ID"], change, "use `not in` for the list claim")


@_since("0.4.0")
def _datacenter_scopes(inventory: Inventory) -> Iterator[Affected]:
    own = inventory.read("/v1/agent/self")["Config"]["Datacenter"]
    for policy in inventory.read("/v1/acl/policies") or ():
        scopes = policy.get("Datacenters") or ()
        if own not in scopes and own.lower() in map(str.lower, scopes):
            yield Affected("policy", policy["Name"], f"it applies in {own}, because Datacenters ignores case")


_setting("0.4.0", "mesh", "HTTP.Incoming.RequestNormalization", "RequestNormalization takes effect")
_setting(
    "0.4.0",
    "http-route",
    "Rules.Filters.RetryFilter",
    "an application's resets count as attempts, and the last one gets a 503",
)
_setting(
    "0.4.0",
    "http-route",
    "Rules.Filters.RequestRedirect",
    "a redirect to the request's own URL is sent, instead of a 404",
    "to avoid a loop, attach an HTTPS redirect only to the plaintext listener",
)
_setting("0.4.0", "api-gateway", "Listeners.TLS.ClientValidation", "an intermediate CA is trusted without its root")
_setting(
    "0.4.0",
    "terminating-gateway",
    "Services",
    "a rewritten Host header has each instance's own hostname, and its port unless that is the default",
)
