"""Compares the settings that apply to the calls of a service, including those that it inherits. Pure."""

import time
from collections.abc import Callable, Iterator

import msgspec

from node.observability.traffic.decisions import OTHER_SERVICE, Entries
from node.observability.traffic.entry_fields import Difference, Fields, differences, without, without_zeros
from node.observability.traffic.findings import Calls, ChangedEntries, Finding, calls_to, findings_of, used_targets
from raftstate.entries.extensions import external_authz_among
from raftstate.entries.ingress import INGRESS
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.entries.kinds.terminating_gateway import ALL, TERMINATING_GATEWAY
from raftstate.model.proxy.permissive import STRICT
from raftstate.model.proxy.plan import HTTP_PROTOCOLS, Plan
from raftstate.model.proxy.protocol import declared_protocol
from raftstate.model.proxy.settings import ENTRY_FIELDS, normalize_config
from raftstate.model.values.clusters import cluster_of, describe_service
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.values.name_case import name_key
from raftstate.model.values.times import parse_time

DEFAULTS = "service-defaults"
GLOBAL = ("proxy-defaults", "global")
LIMITS = "request-limits"
TESTS = "request-tests"
RESOLVER = "service-resolver"
_INBOUND = frozenset(
    ("Protocol", "Ports", "RateLimits", "EnvoyExtensions", "Destination", "TrustForwardedFor", *ENTRY_FIELDS.values())
)
"""The fields that affect only the calls to a service. All others also affect those that it makes."""
_PLAINTEXT = ("MutualTLSMode", "Expose")
"""The fields for calls from outside the mesh, which are not recorded."""
_OF_ITS_OWN = (
    "CallerAddress", "Destination", "MeshGateway", "Mode", "Ports", "TransparentProxy", "TrustForwardedFor",
    "UpstreamConfig", *_PLAINTEXT,
)  # fmt: skip
"""The fields that describe a service, and so may differ in another that takes over its calls."""


def defaults_findings(change: ChangedEntries) -> Iterator[Finding]:
    """Yield the findings for ``service-defaults`` and ``proxy-defaults``."""
    keys = {*change.before, *change.after} if GLOBAL in change.keys else change.keys
    services = sorted(name for kind, name in keys if kind == DEFAULTS)
    for service in services:
        entries = change.among([(DEFAULTS, service), GLOBAL])
        for item in _changed_defaults(change, service):
            yield from findings_of(_reach_of(change, service, item), entries, [item.text])
    if GLOBAL in change.keys:
        others = Calls(excluded=frozenset(map(name_key, services)))
        for item in _changed_defaults(change, OTHER_SERVICE):
            field = item.path.partition(".")[0]
            calls = others if field in _INBOUND else Calls(is_unrecorded=field in _PLAINTEXT)
            yield Finding(calls, (GLOBAL,), item.text)


def _changed_defaults(change: ChangedEntries, service: str) -> list[Difference]:
    old, new = (_effective(change, side, service) for side in (change.before, change.after))
    return differences(DEFAULTS, old, new)


def _reach_of(change: ChangedEntries, service: str, difference: Difference) -> list[Calls]:
    field = difference.path.partition(".")[0]
    if field in _PLAINTEXT:
        return [Calls(service, is_unrecorded=True)]
    served = _served_by(change, service)
    return served if field in _INBOUND else [*served, Calls(source=service)]


def _served_by(change: ChangedEntries, service: str) -> list[Calls]:
    """Return the calls that a service receives. Those of a gateway are recorded where it forwards them."""
    calls = [Calls(service)]
    if (API_GATEWAY.name, service) in change.before or (INGRESS, service) in change.before:
        calls.append(Calls(source=service))
    for link in change.fields(change.before, (TERMINATING_GATEWAY.name, service)).get("Services", ()):
        calls.append(Calls(only_external=True) if link["Name"] == ALL else Calls(link["Name"]))
    return calls


def _effective(change: ChangedEntries, entries: Entries, service: str) -> Fields:
    """Return a service's ``service-defaults`` with what it inherits, and without the settings of its upstreams."""
    inherited = dict(change.fields(entries, GLOBAL))
    config = without_zeros(normalize_config(inherited.pop("Config", None)))
    inherited |= {field: config[key] for key, field in ENTRY_FIELDS.items() if key in config}
    inherited["Config"] = without(config, "protocol", *ENTRY_FIELDS)
    own = change.fields(entries, (DEFAULTS, service))
    fields = _merged({"Mode": "direct", "MutualTLSMode": STRICT} | inherited, own)
    protocol = declared_protocol(entries, service)
    fields["Protocol"] = protocol
    fields["Ports"] = {
        port["Name"]: port["Protocol"] for port in own.get("Ports", ()) if port.get("Protocol", protocol) != protocol
    }
    fields["EnvoyExtensions"] = msgspec.to_builtins(list(external_authz_among(entries, service)))
    fields["UpstreamConfig"] = without(own.get("UpstreamConfig", {}), "Defaults", "Overrides")
    return {name: value for name, value in fields.items() if value}


def _merged(base: Fields, override: Fields) -> Fields:
    merged = base | override
    for name in base.keys() & override.keys():
        if isinstance(base[name], dict) and isinstance(override[name], dict):
            merged[name] = _merged(base[name], override[name])
    return merged


def upstream_findings(change: ChangedEntries, plan_of: Callable[[str], Plan]) -> Iterator[Finding]:
    """Yield the findings for each changed ``UpstreamConfig``. ``plan_of`` returns a service's current plan."""
    callers = [key for key in sorted(change.keys) if key[0] == DEFAULTS]
    keys = {*change.before, *change.after} if callers else set()
    with_defaults = {name for kind, name in keys if kind == DEFAULTS}
    with_timeouts = {key[1] for key in keys if key[0] == RESOLVER and "ConnectTimeout" in change.both(key)[1]}
    for key in callers:
        old, new = (side.get("UpstreamConfig", {}) for side in change.both(key))
        if old != new:
            distinct = with_timeouts | with_defaults if _sets_protocol(old, new) else with_timeouts
            yield from _of_caller(change, key[1], distinct, plan_of)


def _of_caller(
    change: ChangedEntries, caller: str, distinct: set[str], plan_of: Callable[[str], Plan]
) -> Iterator[Finding]:
    """``distinct``: the destinations whose own entries supply a value that the caller may not set."""
    key = DEFAULTS, caller
    old, new = (side.get("UpstreamConfig", {}) for side in change.both(key))
    overrides = {(item["Name"], item.get("Peer", "")) for side in (old, new) for item in side.get("Overrides", ())}
    named = {(name, "") for name in distinct} | overrides
    ignored = () if _sets_protocol(old, new) else ("Protocol",)
    for service, peer in (*sorted(named), (OTHER_SERVICE, "")):
        part = "Overrides" if (service, peer) in overrides else "Defaults"
        before = without(_upstream(change, change.before, old, service, peer), *ignored)
        after = without(_upstream(change, change.after, new, service, peer), *ignored)
        found = differences(DEFAULTS, {"UpstreamConfig": {part: before}}, {"UpstreamConfig": {part: after}})
        if not found:
            continue
        if peer:
            calls = [Calls(describe_service(service, cluster_of(peer=peer)), caller, is_unrecorded=True)]
        elif service == OTHER_SERVICE:
            calls = [Calls(source=caller, excluded=frozenset(name_key(name) for name, peer in named if not peer))]
        else:
            calls = [Calls(service, caller), *calls_to(used_targets(plan_of(service)), Calls(source=caller))]
        yield from findings_of(calls, (key,), (item.text for item in found))


def _sets_protocol(*sections: Fields) -> bool:
    parts = (part for section in sections for part in (section.get("Defaults", {}), *section.get("Overrides", ())))
    return any("Protocol" in part for part in parts)


def _upstream(change: ChangedEntries, entries: Entries, section: Fields, service: str, peer: str) -> Fields:
    """Return the settings of one upstream. What the caller does not set comes from the destination's entries."""
    fields: Fields = {"Protocol": declared_protocol(entries, service) or None}
    if timeout := change.fields(change.after, (RESOLVER, service)).get("ConnectTimeout"):
        fields["ConnectTimeoutMs"] = round(parse_duration_s(timeout) * 1000)
    fields = _merged(fields, section.get("Defaults", {}))
    for item in sorted(section.get("Overrides", ()), key=lambda item: "Peer" in item):
        if item["Name"] == service and item.get("Peer", "") in ("", peer):
            fields = _merged(fields, without(item, "Name", "Peer"))
    return fields


def request_findings(change: ChangedEntries, key: tuple[str, str]) -> Iterator[Finding]:
    """Yield the findings for ``request-limits`` or ``request-tests``."""
    yield from findings_of(_served_by(change, key[1]), (key,), _request_texts(key[0], *change.both(key)))


def _request_texts(kind: str, old: Fields, new: Fields) -> list[str]:
    if kind == TESTS:
        if _until(new) <= time.time():
            return []
        if _until(old) < _until(new):  # from then on, all its faults are new
            old = {}
    return [item.text for item in differences(kind, old, new)]


def _until(tests: Fields) -> float:
    return parse_time(tests["Until"]) if "Until" in tests else 0.0


def stricter_settings(change: ChangedEntries, service: str, successor: str, *, is_http: bool) -> list[str]:
    """Describe the settings of a service that may reject the calls which it takes over from another.

    ``is_http``: whether a gateway sends them as HTTP, even to a service without a protocol.
    """

    def of_both(kind: str) -> tuple[Fields, Fields]:
        return change.fields(change.before, (kind, service)), change.fields(change.after, (kind, successor))

    old = without(_effective(change, change.before, service), *_OF_ITS_OWN)
    new = without(_effective(change, change.after, successor), *_OF_ITS_OWN)
    if new.get("Protocol") not in HTTP_PROTOCOLS:
        return [f"calls move to {successor}, which declares no HTTP protocol, and so may speak another"]
    if is_http:
        old.setdefault("Protocol", "http")
    texts = [item.text for item in (*differences(DEFAULTS, old, new), *differences(RESOLVER, *of_both(RESOLVER)))]
    texts += (text for kind in (LIMITS, TESTS) for text in _request_texts(kind, *of_both(kind)))
    return [f"calls move to {successor}, and for them {text}" for text in texts]
