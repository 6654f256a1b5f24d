"""The certificates and JWT providers that entries and intentions refer to. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from raftstate.entries.kinds.api_gateway import API_GATEWAY, CERTIFICATE_KINDS, GatewayEntry
from raftstate.entries.kinds.http_route import HTTP_ROUTE, HttpRouteEntry
from raftstate.entries.kinds.jwt_provider import JWT_PROVIDER
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.jwt import JwtRequirement, provider_names

EntryKey = tuple[str, str]
"""(kind, name)"""
REFERENCED_KINDS = frozenset((*CERTIFICATE_KINDS, JWT_PROVIDER.name))
KINDS_WITH_REFERENCES = (API_GATEWAY.name, HTTP_ROUTE.name)
"""Those for which `references_of_entry` yields anything."""


def references_of_entry(kind: str, entry: Mapping[str, Any]) -> Iterator[EntryKey]:
    """Yield the certificates and JWT providers that a stored entry refers to."""
    if kind == API_GATEWAY.name:
        for listener in msgspec.convert(entry, GatewayEntry).listeners:
            if listener.tls is not None:
                yield from ((certificate.kind, certificate.name) for certificate in listener.tls.certificates)
            yield from providers_of(*(item.jwt for item in (listener.default, listener.override) if item is not None))
    elif kind == HTTP_ROUTE.name:
        for rule in msgspec.convert(entry, HttpRouteEntry).rules:
            if rule.filters is not None:
                yield from providers_of(rule.filters.jwt)


def references_of_intention(intention: Intention) -> Iterator[EntryKey]:
    """Yield the JWT providers that an intention needs. A deny intention needs none."""
    if not intention.denies:
        yield from providers_of(intention.jwt, *(permission.jwt for permission in intention.permissions))


def providers_of(*requirements: JwtRequirement | None) -> Iterator[EntryKey]:
    """Yield the providers of JWT requirements."""
    return ((JWT_PROVIDER.name, name) for name in provider_names(requirements))
