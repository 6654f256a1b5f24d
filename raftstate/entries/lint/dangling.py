"""References to services, certificates and JWT providers that do not exist.

References are found from a kind's definition: services by its ``destination_fields``, and entries by the types in its
schema. A missing subset needs no warning, because compiling the discovery chain rejects it.
"""

from collections import Counter
from collections.abc import Iterator
from string import digits
from typing import Any

import msgspec

from raftstate.entries.any_case import AnyCaseEntries
from raftstate.entries.kinds import KINDS
from raftstate.entries.kinds.api_gateway import API_GATEWAY, CERTIFICATE_KINDS, CertificateRef
from raftstate.entries.kinds.ingress_gateway import INGRESS_GATEWAY
from raftstate.entries.kinds.jwt_provider import JWT_PROVIDER
from raftstate.entries.kinds.service_intentions import SourceSchema
from raftstate.entries.kinds.service_resolver import SERVICE_RESOLVER
from raftstate.entries.kinds.terminating_gateway import TERMINATING_GATEWAY
from raftstate.entries.lint.view import ClusterView, did_you_mean
from raftstate.entries.references import EntryKey
from raftstate.entries.schema import Problems
from raftstate.model.rows.intention import WILDCARD, Intention
from raftstate.model.rows.jwt import ProviderRef
from raftstate.model.values.suggestions import nearest

_GATEWAYS = (API_GATEWAY.name, INGRESS_GATEWAY.name, TERMINATING_GATEWAY.name)


def dangling_in_entry(view: ClusterView, key: EntryKey) -> Problems:
    """Yield the dangling references of an entry. A service is reported once, however often it is named."""
    kind, reported_services = KINDS[key[0]], set()
    for at, service in kind.located_references(view.entries[key]):
        if service not in reported_services and view.lacks_service(service):
            reported_services.add(service)
            yield at, f"service {service!r} is not registered{did_you_mean(service, view.services)}"
    if kind.write in ("service", "intentions") and not kind.declares_service:
        yield from _misspelled(view, "Name", key[1])
    yield from _in_parts(view, view.parsed(key))
    yield from _missing_subsets(view, key)


def _missing_subsets(view: ClusterView, key: EntryKey) -> Problems:
    """A write is rejected for these only if calls can reach them, and so not for a split of weight 0."""
    entries = AnyCaseEntries(view.entries)
    for at, part in parts_of(view.parsed(key)):
        service, subset, peer = (getattr(part, field, "") for field in ("service", "service_subset", "peer"))
        if peer or not subset:
            continue
        service = service or key[1]
        resolver = entries.get((SERVICE_RESOLVER.name, service), {})
        is_known = subset in (resolver.get("Subsets") or ()) or resolver.get("Redirect")
        if not is_known and view.may_read(SERVICE_RESOLVER.name, service):
            yield f"{at}.ServiceSubset", f"service {service!r} has no subset {subset!r}, so no call can go there"


def dangling_in_intention(view: ClusterView, intention: Intention) -> Problems:
    """Yield the dangling references of an intention."""
    if not intention.source_peer:
        yield from _misspelled(view, "Source", intention.source_service or intention.source_name)
    yield from _misspelled(view, "Destination", intention.destination_service or intention.destination_name)
    yield from _in_parts(view, intention)


def _in_parts(view: ClusterView, value: Any) -> Problems:
    for at, part in parts_of(value):
        if isinstance(part, ProviderRef):
            yield from missing_entry(view, at, (JWT_PROVIDER.name, part.name))
        elif isinstance(part, CertificateRef):
            yield from _missing_certificate(view, at, part)
        elif isinstance(part, SourceSchema):
            yield from _misspelled(view, f"{at}.Name", part.name)


def missing_entry(view: ClusterView, at: str, key: EntryKey) -> Problems:
    """Yield a problem if the entry does not exist."""
    kind, name = key
    if view.lacks(key):
        yield at, f"{kind} {name!r} does not exist{did_you_mean(name, view.names(kind))}"


def _missing_certificate(view: ClusterView, at: str, reference: CertificateRef) -> Problems:
    key = reference.kind, reference.name
    other = next((kind for kind in CERTIFICATE_KINDS if (kind, reference.name) in view.entries), "")
    if other and view.lacks(key):
        yield at, f"{reference.kind} {reference.name!r} does not exist; did you mean Kind {other!r}?"
    else:
        yield from missing_entry(view, at, key)


def _misspelled(view: ClusterView, at: str, name: str) -> Problems:
    """Yield a problem if a service name in an intention or a similar per-service entry is probably misspelled.

    These are often written before their services are registered, so an unknown name alone is not reported.
    """
    if name == WILDCARD or not view.lacks_service(name) or any((kind, name) in view.entries for kind in _GATEWAYS):
        return
    known = (*view.services, *(gateway for kind in _GATEWAYS for gateway in view.names(kind)))
    if suggestion := nearest(name, (other for other in known if _is_typo(name, other))):
        yield at, f"service {name!r} is not registered; did you mean {suggestion!r}?"


def _is_typo(name: str, other: str) -> bool:
    """Whether two names differ by letter case, by the order of their letters, or by one letter of a long name."""
    if abs(len(name) - len(other)) > 1 or name.rstrip(digits) == other.rstrip(digits):
        return False
    if name[:-1] == other[:-1] and name[-2:-1] in ("-", "_"):  # siblings, such as shard-a and shard-b
        return False
    first, second = Counter(name.lower()), Counter(other.lower())
    differences = max((first - second).total(), (second - first).total())
    return differences <= (1 if max(len(name), len(other)) > 3 else 0)


def parts_of(value: Any, at: str = "") -> Iterator[tuple[str, msgspec.Struct]]:
    """Yield every struct within a decoded entry, with its field path."""
    if isinstance(value, msgspec.Struct):
        yield at, value
        for name, item in zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True):
            if item:
                yield from parts_of(item, f"{at}.{name}" if at else name)
    elif isinstance(value, tuple):
        for position, item in enumerate(value):
            yield from parts_of(item, f"{at}[{position}]")
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from parts_of(item, f"{at}[{key!r}]")
