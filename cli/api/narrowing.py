"""Decides whether a change narrows access, and which proxies must then apply it. Pure.

Intentions and entries are given as the API returns them, with None for one that does not exist.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from raftstate.model.values import enforcers

Fields = Mapping[str, Any]

INTENTION = "intention"
ALL = "*"
_INTENTIONS_KIND = "service-intentions"
_DEFAULTS_KINDS = ("service-defaults", "proxy-defaults")
ACCESS_KINDS = frozenset((INTENTION, *enforcers.ENFORCERS))
_ACCESS_FIELDS = ("EnvoyExtensions", "Destination", "Expose")
"""The fields of both defaults that decide about calls, besides the two modes."""
_IGNORED_FIELDS = frozenset(("CreateIndex", "ModifyIndex", "Hash", "Meta", "Status", "Weight"))
_MODE_KEY = "lictor-intentions"


class Scope(NamedTuple):
    """What the proxies must apply. See ``/v1/connect/enforcement``."""

    subjects: frozenset[str] = frozenset()
    """Empty if nothing was narrowed."""
    services: frozenset[str] = frozenset()
    instances: frozenset[str] = frozenset()
    """The instances that a denial or a revocation names."""


NOTHING = Scope()
GATEWAYS = Scope(frozenset({"gateways"}))
DEFAULT_POLICY = Scope(frozenset({"default-policy"}))
LINKED_TRUST = Scope(frozenset({"linked-trust"}))
REVOCATIONS = Scope(frozenset({"revocations"}))


def of_services(*names: str) -> Scope:
    """Return the scope of these destinations. An instance stands for its service."""
    return Scope(frozenset({"intentions"}), frozenset(names))


def union(scopes: Iterable[Scope]) -> Scope:
    """Return the scope that covers them all."""
    return Scope(*(frozenset().union(*parts) for parts in zip(NOTHING, *scopes, strict=True)))


def of_intention(source: str, destination: str, before: Fields | None, after: Fields | None) -> Scope:
    """Return the scope of a changed intention. Each side is a service, ``*`` or ``service:instance``."""
    if after is None:
        is_denial = before is not None and before.get("Action") == "deny"
        return NOTHING if is_denial else of_services(destination)
    if _allows_everything(after):
        return NOTHING
    instances = (side for side in (source, destination) if ":" in side and not side.startswith("peer:"))
    return of_services(destination)._replace(instances=frozenset(instances))


def _allows_everything(intention: Fields) -> bool:
    has_jwt = (intention.get("JWT") or {}).get("Providers")
    return intention.get("Action") == "allow" and not (has_jwt or intention.get("Ports"))


def of_change(kind: str, name: str, before: Fields | None, after: Fields | None) -> Scope:
    """Return the scope of a changed entry, or of an intention that is named ``SOURCE => DESTINATION``."""
    if kind == INTENTION:
        source, _, destination = name.partition(" => ")
        return of_intention(source, destination, before, after)
    if kind == _INTENTIONS_KIND:
        return _of_sources(name, before or {}, after or {})
    return _proxies_of(kind, name) if _narrows(kind, before or {}, after or {}) else NOTHING


def of_unknown_change(kind: str, name: str, after: Fields | None) -> Scope:
    """Return the scope of an object whose earlier state is unknown, as when a command is repeated."""
    return union((_proxies_of(kind, name), of_change(kind, name, None, after)))


def of_any(kind: str) -> Scope:
    """Return the scope of unknown changes to any objects of a kind."""
    return _proxies_of(kind, f"{ALL} => {ALL}" if kind == INTENTION else ALL)


def _proxies_of(kind: str, name: str) -> Scope:
    if kind == INTENTION:
        return of_services(name.partition(" => ")[2])
    scopes = {
        enforcers.GATEWAYS: GATEWAYS,
        enforcers.NAMED_SERVICE: of_services(name),
        enforcers.ALL_SERVICES: of_services(ALL),
    }
    return union(scopes[proxies] for proxies in enforcers.ENFORCERS.get(kind, ()))


def _of_sources(destination: str, before: Fields, after: Fields) -> Scope:
    old = _sources(before)
    new = _sources(after)
    changed = (name for name in old.keys() | new.keys() if _decision(old.get(name)) != _decision(new.get(name)))
    scopes = [of_intention(name, destination, old.get(name), new.get(name)) for name in changed]
    requires_other_jwt = after.get("JWT") and after["JWT"] != before.get("JWT")
    return union((*scopes, of_services(destination) if requires_other_jwt else NOTHING))


def _sources(entry: Fields) -> dict[str, Fields]:
    sources = entry.get("Sources") or ()
    return {f"peer:{item['Peer']}/{item['Name']}" if item.get("Peer") else item["Name"]: item for item in sources}


def _decision(source: Fields | None) -> list[Any] | None:
    return None if source is None else [source.get(name) for name in ("Action", "Permissions", "Ports", "JWT")]


def _narrows(kind: str, before: Fields, after: Fields) -> bool:
    if kind in _DEFAULTS_KINDS:
        return _differs(before, after, _ACCESS_FIELDS) or _ends_leniency(before, after)
    if kind == "mesh":
        return _differs(before, after, ("TransparentProxy", "HTTP"))
    has_other_jwts = [*_jwts(before)] != [*_jwts(after)]
    return has_other_jwts or (bool(before) and not _only_adds(before, after))


def _differs(before: Fields, after: Fields, names: Iterable[str]) -> bool:
    return any((before.get(name) or None) != (after.get(name) or None) for name in names)


def _ends_leniency(before: Fields, after: Fields) -> bool:
    """A mode that is not set is inherited, so it may be either."""
    old_mode, new_mode = ((entry.get("Meta") or {}).get(_MODE_KEY) for entry in (before, after))
    old_tls, new_tls = (entry.get("MutualTLSMode") or None for entry in (before, after))
    ends_audit = old_mode != new_mode and old_mode in ("audit", None) and new_mode != "audit"
    ends_permissive = old_tls != new_tls and old_tls in ("permissive", None) and new_tls != "permissive"
    return ends_audit or ends_permissive


def _jwts(value: Any) -> Iterator[Any]:
    """Yield the JWT requirements anywhere in an entry."""
    if isinstance(value, Mapping):
        for name, item in value.items():
            yield from [item] if name == "JWT" and item else _jwts(item)
    elif isinstance(value, list):
        for item in value:
            yield from _jwts(item)


def _only_adds(before: Any, after: Any) -> bool:
    """Whether two values differ only by further items in lists."""
    if isinstance(before, Mapping) and isinstance(after, Mapping):
        names = (before.keys() | after.keys()) - _IGNORED_FIELDS
        return all(_only_adds(before.get(name), after.get(name)) for name in names)
    if isinstance(before, list) and isinstance(after, list):
        remaining = iter(after)
        return all(any(_only_adds(item, other) for other in remaining) for item in before)
    return bool(before == after or not (before or after))
