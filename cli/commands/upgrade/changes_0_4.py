"""The objects that behave differently from release 0.4.0 on."""

from __future__ import annotations

import re
from collections.abc import Iterator

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected, Rule, entries_with, values
from node.observability.diagnosis.rules import configuration as rules


def _routers_at_gateways(inventory: Inventory) -> Iterator[Affected]:
    evidence = inventory.evidence
    routed = {(service, gateway) for gateway, _, service in rules.http_backends(evidence)}
    for service, gateway in sorted(routed):
        if evidence.declared.lookup("service-router", service):
            yield Affected("service-router", service, f"the gateway {gateway} starts to follow it")
    for item in rules.partly_denied_routes(evidence):
        yield Affected(item.args["kind"], item.args["name"], item.text, item.remedy)


def _wildcard_protocols(inventory: Inventory) -> Iterator[Affected]:
    for gateway, _ in inventory.entries("ingress-gateway"):
        for port, service in rules.left_out_by_wildcards(inventory.evidence, gateway):
            change = f"the wildcard on port {port} stops exposing {service}, whose protocol is not the listener's"
            yield Affected("ingress-gateway", gateway, change, f"add a listener with the protocol of {service}")


def _forwarded_for(inventory: Inventory) -> Iterator[Affected]:
    for item in rules.untrusted_forwarders(inventory.evidence):
        yield Affected(
            item.args["kind"],
            item.args["name"],
            item.text,
            f"once the servers are upgraded, and before the agents: {item.remedy}",
        )


def _gateway_settings(inventory: Inventory) -> Iterator[Affected]:
    defaults = dict(inventory.entries("service-defaults"))
    for kind in ("api-gateway", "ingress-gateway"):
        for name, _ in inventory.entries(kind):
            remedy = "check the IPv6 firewall, or start it with -bind-address 0.0.0.0"
            yield Affected(kind, name, "the gateway listens on IPv6 as well as IPv4", remedy)
            if any(values(defaults.get(name), "UpstreamConfig")):
                change = "the gateway applies Overrides, and counts Limits per service instead of per listener"
                yield Affected("service-defaults", name, change)


def _tokens_in_cookies(inventory: Inventory) -> Iterator[Affected]:
    for name, entry in inventory.entries("jwt-provider"):
        if any(values(entry, "Locations.Cookie")):
            remedy = "to remove it from requests, set Forward = false on the location after the upgrade"
            yield Affected("jwt-provider", name, "a JWT in a cookie is forwarded to the application", remedy)


def _negated_matches(inventory: Inventory) -> Iterator[Affected]:
    for rule in inventory.read(inventory.api.acl.binding_rules.all()) or ():
        if re.search(r"\bnot\b.*\bmatches\b", selector := rule["Selector"]) and "list." in selector:
            change = "a negated `matches` on a list claim admits no login, instead of all"
            yield Affected("binding-rule", rule["ID"], change, "use `not in` for the list claim")


def _datacenter_scopes(inventory: Inventory) -> Iterator[Affected]:
    own = inventory.agent["Config"]["Datacenter"]
    for policy in inventory.read(inventory.api.acl.policies.all()) or ():
        scopes = policy.get("Datacenters") or ()
        if own not in scopes and own.lower() in map(str.lower, scopes):
            yield Affected("policy", policy["Name"], f"it applies in {own}, because Datacenters ignores case")


RULES: tuple[Rule, ...] = (
    _routers_at_gateways,
    _wildcard_protocols,
    _forwarded_for,
    _gateway_settings,
    _tokens_in_cookies,
    _negated_matches,
    _datacenter_scopes,
    entries_with("mesh", "HTTP.Incoming.RequestNormalization", "RequestNormalization takes effect"),
    entries_with(
        "http-route",
        "Rules.Filters.RetryFilter",
        "an application's resets count as attempts, and the last one gets a 503",
    ),
    entries_with(
        "http-route",
        "Rules.Filters.RequestRedirect",
        "a redirect to the request's own URL is sent, instead of a 404",
        "to avoid a loop, attach an HTTPS redirect only to the plaintext listener",
    ),
    entries_with("api-gateway", "Listeners.TLS.ClientValidation", "an intermediate CA is trusted without its root"),
    entries_with(
        "terminating-gateway",
        "Services",
        "a rewritten Host header has each instance's own hostname, and its port unless that is the default",
    ),
)
