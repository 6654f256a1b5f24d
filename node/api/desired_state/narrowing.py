"""Decides which proxies a write must wait for. The commands and the web UI both use it. Pure.

Every change to an object that decides about access waits, except for the few that cannot narrow it. An addition is no
such exception: a new route can put a path behind an authorizer.

Intentions and entries are given as the API returns them, with None for one that does not exist.
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

Fields = Mapping[str, Any]

ALL = "*"
NAMES_MAX = 50
"""With more services than this, all are waited for. Their names must fit into a URL."""


class Scope(NamedTuple):
    """What the proxies must apply. See ``/v1/connect/enforcement``."""

    subjects: frozenset[str] = frozenset()
    """Empty if nothing was narrowed."""
    services: frozenset[str] = frozenset()
    instances: frozenset[str] = frozenset()
    """The instances that a denial or a revocation names."""

    def names(self) -> list[str]:
        """Return the services to ask about."""
        return [ALL] if ALL in self.services or len(self.services) > NAMES_MAX else sorted(self.services)

    def params(self) -> list[tuple[str, str]]:
        """Return the query parameters."""
        parts = {"subject": sorted(self.subjects), "service": self.names(), "instance": sorted(self.instances)}
        return [(name, value) for name, values in parts.items() for value in values]


NOTHING = Scope()
GATEWAYS = Scope(frozenset({"gateways"}))
DEFAULT_POLICY = Scope(frozenset({"default-policy"}))
LINKED_TRUST = Scope(frozenset({"linked-trust"}))
REVOCATIONS = Scope(frozenset({"revocations"}))

_OF_GATEWAYS = ("api-gateway", "ingress-gateway", "http-route", "tcp-route")
_OF_ITS_SERVICE = ("service-intentions", "service-defaults", "terminating-gateway")
_OF_ALL_PROXIES = ("proxy-defaults", "mesh", "jwt-provider")
ACCESS_KINDS = frozenset(("intention", "exported-services", *_OF_GATEWAYS, *_OF_ITS_SERVICE, *_OF_ALL_PROXIES))
_DEFAULTS = ("service-defaults", "proxy-defaults", "mesh")
_HARMLESS_FIELDS = frozenset((
    "Kind", "Name", "Meta", "CreateIndex", "ModifyIndex", "UpstreamConfig", "MeshGateway", "FailoverPolicy",
    "PrioritizeByLocality", "AccessLogs", "LocalConnectTimeoutMs", "LocalRequestTimeoutMs", "MaxInboundConnections",
    "RateLimits", "DrainTimeout", "AllowEnablingPermissiveMutualTLS",
))  # fmt: skip
"""The fields of `_DEFAULTS` that do not decide who may call what. The mode in ``Meta`` is compared separately."""


def of_services(*names: str) -> Scope:
    """Return the scope of these destinations. An instance stands for its service."""
    return Scope(frozenset({"intentions"}), frozenset(names))


def union(scopes: Iterable[Scope]) -> Scope:
    """Return the scope that covers them all."""
    return Scope(*(frozenset().union(*parts) for parts in zip(NOTHING, *scopes, strict=True)))


def of_change(kind: str, name: str, before: Fields | None = None, after: Fields | None = None) -> Scope:
    """Return the scope of a changed object. The name ``*`` stands for all objects of a kind.

    An intention is named ``SOURCE => DESTINATION``, or ``SOURCE/DESTINATION`` as in the history. If ``before`` equals
    ``after``, the change is unknown, as when a command is repeated, and may have narrowed anything.
    """
    if kind == "intention":
        source, _, destination = name.rpartition(" => " if " => " in name else "/")
        return of_intention(source, destination, before, after)
    if kind == "service-intentions":
        return _of_sources(name, before or {}, after or {})
    is_harmless = kind in _DEFAULTS and before != after and _is_harmless(before or {}, after or {})
    if is_harmless or kind not in ACCESS_KINDS:
        return NOTHING
    services = of_services(name if kind in _OF_ITS_SERVICE else ALL)
    if kind in _OF_ALL_PROXIES:
        return union((services, GATEWAYS))
    return GATEWAYS if kind in _OF_GATEWAYS else services


def of_intention(source: str, destination: str, before: Fields | None, after: Fields | None) -> Scope:
    """Like `of_change`. Each side is a service, ``*`` or ``service:instance``."""
    if after is None:
        return NOTHING if before and before.get("Action") == "deny" else of_services(destination)
    if after.get("Action") == "allow" and not ((after.get("JWT") or {}).get("Providers") or after.get("Ports")):
        return of_services(destination) if before == after else NOTHING
    instances = (side for side in (source, destination) if ":" in side and not side.startswith("peer:"))
    return of_services(destination)._replace(instances=frozenset(instances))


def _of_sources(destination: str, before: Fields, after: Fields) -> Scope:
    old = _sources(before)
    new = _sources(after)
    changed = (name for name in old.keys() | new.keys() if before == after or old.get(name) != new.get(name))
    scopes = [of_intention(name, destination, old.get(name), new.get(name)) for name in changed]
    may_narrow_all = before == after or after.get("JWT") not in (None, before.get("JWT"))
    return union((*scopes, of_services(destination) if may_narrow_all else NOTHING))


def _sources(entry: Fields) -> dict[str, Fields]:
    """Return the sources by name. Each inherits the entry's JWT."""
    sources: dict[str, Fields] = {}
    for item in entry.get("Sources") or ():
        name = f"peer:{item['Peer']}/{item['Name']}" if item.get("Peer") else item["Name"]
        sources[name] = {"JWT": entry.get("JWT"), **item}
    return sources


def _is_harmless(before: Fields, after: Fields) -> bool:
    """Whether at most harmless fields differ, or a lenient mode begins. A mode that is not set is inherited."""
    changed = {name for name in {*before, *after} if (before.get(name) or None) != (after.get(name) or None)}
    if after.get("MutualTLSMode") == "permissive":
        changed.discard("MutualTLSMode")
    old_mode, new_mode = ((entry.get("Meta") or {}).get("lictor-intentions") for entry in (before, after))
    return changed <= _HARMLESS_FIELDS and new_mode in (old_mode, "audit")
