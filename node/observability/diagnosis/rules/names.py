"""The rules for names and paths that do not mean what they seem to, such as names that differ only in case."""

from collections.abc import Iterator

import msgspec

from node.observability.diagnosis.catalog import names as codes
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.rules import complete_rule, rule
from proxy.authz.other_spellings import allows_all, destination_of, source_of
from raftstate.entries import literal_patterns
from raftstate.model.rows.catalog import SIDECAR_SUFFIX
from raftstate.model.rows.intention import DENY
from raftstate.model.values.name_case import ANY_CASE_KINDS, Spellings, name_key
from raftstate.state.intentions import describe


@rule
def other_spellings(evidence: Evidence) -> Iterator[Finding]:
    """The services that are registered in several spellings, and the entries and denials for another spelling."""
    focus = evidence.focus
    services = {name for name in evidence.services if focus is None or name_key(name) in focus}
    registered = Spellings(services)
    for name in sorted(services):
        names = registered.of(name)
        is_sidecar = name.endswith(SIDECAR_SUFFIX) and registered.others(name.removesuffix(SIDECAR_SUFFIX))
        if len(names) > 1 and name == names[0] and not is_sidecar:
            yield codes.SERVICE_TWINS(service=name, names=names)
    used = Spellings(services | evidence.upstreams())
    for kind, name in sorted(evidence.entries) if evidence.ignores_case else ():
        for service in used.others(name) if kind in ANY_CASE_KINDS else ():
            if (kind, service) not in evidence.entries:
                yield codes.OTHER_SPELLING_APPLIES(kind=kind, name=name, service=service)
    for row in evidence.intentions:
        names = (destination_of(row)[0],) if row.source_peer else (source_of(row)[0], destination_of(row)[0])
        for name in names if row.ports or not allows_all(row) else ():
            for service in registered.others(name):
                yield codes.OTHER_SPELLING_APPLIES(kind="the intention", name=describe(row), service=service)


@complete_rule
def instance_ids(evidence: Evidence) -> Iterator[Finding]:
    """The intentions that name an instance without its service, as a file may."""
    services = {proxy.instance: proxy.service for proxy in evidence.traffic.proxies}
    for row in evidence.intentions:
        source = "" if row.source_service or row.source_peer else row.source_name
        destination = "" if row.destination_service else row.destination_name
        for name in dict.fromkeys(filter(None, (source, destination))):
            if services.get(name, name) != name and name not in evidence.services:
                yield codes.INTENTION_NAMES_INSTANCE(name=describe(row), id=name, service=services[name])


@rule
def starred_denials(evidence: Evidence) -> Iterator[Finding]:
    """The denials of a path such as ``/admin/*``. Those from a backup or another datacenter had no warning."""
    for row in evidence.intentions:
        denials = [item for item in row.permissions if item.action == DENY]
        if denials and (found := literal_patterns.starred_denials({"Permissions": msgspec.to_builtins(denials)})):
            yield codes.DENIAL_HAS_STAR(name=describe(row), said=found[0].text)
