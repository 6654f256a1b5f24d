"""Gives each kind of entry its scope: the calls that a changed field may break. Pure.

Lictor compares effective values, so it is no change to repeat a default or an inherited value. Deleting an entry
changes its fields to their defaults. If paths are recorded, a route counts only if a recorded request may match it.
"""

from collections.abc import Iterator

from node.observability.traffic.decisions import Entries
from node.observability.traffic.entry_changes import EntryChange
from node.observability.traffic.entry_fields import Fields, differences, without
from node.observability.traffic.findings import Calls, ChangedEntries, Finding, calls_to, findings_of, used_targets
from node.observability.traffic.gateway_changes import gateways_of
from node.observability.traffic.route_settings import GatewaySettings, plan_findings
from node.observability.traffic.service_settings import (
    DEFAULTS,
    GLOBAL,
    LIMITS,
    RESOLVER,
    TESTS,
    defaults_findings,
    request_findings,
    upstream_findings,
)
from raftstate.entries.compiler import ROUTER, SPLITTER
from raftstate.entries.gateway_routes import ROUTE_KINDS
from raftstate.entries.ingress import INGRESS
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.entries.kinds.exported_services import EXPORTED_SERVICES
from raftstate.entries.kinds.mesh import MESH, normalization_of
from raftstate.entries.kinds.terminating_gateway import ALL, TERMINATING_GATEWAY
from raftstate.entries.references import KINDS_WITH_REFERENCES, REFERENCED_KINDS, EntryKey, references_of_entry
from raftstate.model.proxy.draining import drain_time_s
from raftstate.model.proxy.normalization import RequestNormalization
from raftstate.model.proxy.plan import Target
from raftstate.model.values.durations import format_duration
from raftstate.model.values.name_case import name_key

_COMPARED_TOGETHER = frozenset(
    (DEFAULTS, GLOBAL[0], API_GATEWAY.name, INGRESS, *ROUTE_KINDS, TERMINATING_GATEWAY.name, *REFERENCED_KINDS)
)
"""The kinds whose effect depends on other entries."""


def all_findings(change: EntryChange) -> list[Finding]:
    """Return the distinct findings of a change whose plans are compared. Large entries take long."""
    entries = change.entries
    findings = [*defaults_findings(entries), *_link_findings(entries), *_reference_findings(change)]
    findings += upstream_findings(entries, change.old_plan)
    for old, new in change.changed_plans:
        findings += plan_findings(entries, old, new)
    for name, gateway in sorted(change.all_gateways.items()):
        findings += GatewaySettings(entries, name, gateway, (change.old_plan, change.new_plan)).findings()
    for key in sorted(entries.keys):
        if key[0] not in _COMPARED_TOGETHER:
            findings += _of_entry(change, key)
    return list(dict.fromkeys(findings))


def _of_entry(change: EntryChange, key: EntryKey) -> Iterator[Finding]:
    entries = change.entries
    kind = key[0]
    if kind in (ROUTER, SPLITTER, RESOLVER):
        return _chain_findings(change, key)
    if kind in (LIMITS, TESTS):
        return request_findings(entries, key)
    if kind == EXPORTED_SERVICES.name:
        return _export_findings(entries, key)
    old, new = entries.both(key)
    if kind == MESH.name:
        old, new = (_mesh(entries, side, key) for side in (entries.before, entries.after))
    return findings_of([Calls()], (key,), (item.text for item in differences(kind, old, new)))


def _mesh(change: ChangedEntries, entries: Entries, key: EntryKey) -> Fields:
    """Return the ``mesh`` entry with its effective values."""
    fields = dict(change.fields(entries, key))
    fields["DrainTimeout"] = format_duration(drain_time_s(entries.get(key)))
    incoming = fields.get("HTTP", {}).get("Incoming", {})
    effective = normalization_of(entries.get(key)) or RequestNormalization()
    normalization = incoming.get("RequestNormalization", {}) | {
        "PathWithEscapedSlashesAction": effective.escaped_slashes or None,
        "HeadersWithUnderscoresAction": effective.underscores or None,
    }
    return fields | {
        "HTTP": fields.get("HTTP", {}) | {"Incoming": incoming | {"RequestNormalization": normalization}}
    }


def _chain_findings(change: EntryChange, key: EntryKey) -> Iterator[Finding]:
    """`plan_findings` compares the routes."""
    kind, service = key
    old, new = (without(side, "Routes") for side in change.entries.both(key))
    calls = [Calls(service), *calls_to(used_targets(change.old_plan(service)), Calls())]
    yield from findings_of(calls, (key,), (item.text for item in differences(kind, old, new)))
    for name, subset in new.get("Subsets", {}).items():
        if subset != old.get("Subsets", {}).get(name):
            target = Target("", service, name, subset.get("Filter", ""), subset.get("OnlyPassing", False))
            yield Finding(Calls(service), (key,), target=target)


def _reference_findings(change: EntryChange) -> Iterator[Finding]:
    """A certificate or a JWT provider affects the gateways that use it. `EntryDoubts` covers intentions."""
    entries = change.entries
    found = {key: entries.differences(key) for key in entries.keys if key[0] in REFERENCED_KINDS}
    if not any(found.values()):
        return
    for user in sorted(key for key in entries.before if key[0] in KINDS_WITH_REFERENCES):
        gateways = sorted(gateways_of([user], entries.before, entries.before))
        for key in sorted(found.keys() & set(references_of_entry(user[0], entries.before[user]))):
            yield from findings_of((Calls(source=name) for name in gateways), (key,), (i.text for i in found[key]))


def _export_findings(change: ChangedEntries, key: EntryKey) -> Iterator[Finding]:
    old, new = change.both(key)
    names = {item["Name"] for side in (old, new) for item in side.get("Services", ())}
    for name in sorted(names):
        before, after = (_export(side, name) for side in (old, new))
        if before["Services"]["Consumers"]:
            calls = Calls("" if name == ALL else name, only_peers=True)
            yield from findings_of([calls], (key,), (item.text for item in differences(key[0], before, after)))


def _export(entry: Fields, service: str) -> Fields:
    """Return the entry with one item, which has all that applies to a service."""
    merged: Fields = {}
    consumers = []
    for item in entry.get("Services", ()):
        if item["Name"] in (service, ALL):
            merged |= item
            consumers += item.get("Consumers", ())
    return entry | {"Services": merged | {"Consumers": consumers}}


def _link_findings(change: ChangedEntries) -> Iterator[Finding]:
    """`EntryDoubts` covers a service that no terminating gateway links any more."""
    keys = sorted(key for key in change.keys if key[0] == TERMINATING_GATEWAY.name)
    if not keys:
        return
    old, new = (_links(change, side) for side in (change.before, change.after))
    named = frozenset(old.keys() | new.keys()) - {ALL}
    for service in (*sorted(named), ALL):
        before, after = (side.get(ALL, {}) | side.get(service, {}) for side in (old, new))
        calls = Calls(excluded=named, only_external=True) if service == ALL else Calls(service)
        for key in keys:
            if key in before and key in after:
                texts = [item.text for item in differences(key[0], before[key], after[key])]
            elif key in after:
                texts = ["the gateway takes over calls"] if before or service != ALL else []
            else:
                texts = ["other gateways take over its calls"] if key in before and after else []
            yield from findings_of([calls], (key,), texts)


def _links(change: ChangedEntries, entries: Entries) -> dict[str, dict[EntryKey, Fields]]:
    """Return by the key of a service the terminating gateways that link it, each with only that link."""
    links: dict[str, dict[EntryKey, Fields]] = {}
    for key in entries:
        if key[0] == TERMINATING_GATEWAY.name:
            fields = change.fields(entries, key)
            for item in fields.get("Services", ()):
                links.setdefault(name_key(item["Name"]), {})[key] = fields | {"Services": item}
    return links
