"""The permissions that one of the two proxies decides differently from release 0.11.0 on."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from cli.commands.upgrade.changes_0_10_proxies import runs_envoy
from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected
from raftstate.entries.checks import body_fields, read_entry
from raftstate.entries.kinds.jwt_provider import JWT_PROVIDER
from raftstate.model.rows.intention import WILDCARD, Intention, matched_headers
from raftstate.model.rows.jwt import DEFAULT_LOCATIONS, provider_names, token_headers
from raftstate.model.values.name_case import name_key
from raftstate.state.intentions import describe

_CLIENT_CERT = "x-forwarded-client-cert"
_REVIEW = "check that this is what you want"


def permissions_on_jwt_and_identity(inventory: Inventory) -> Iterator[Affected]:
    """Yield the permissions on a claim header, on the client certificate, or on a header that holds a JWT."""
    rows = msgspec.convert(inventory.read(inventory.api.intentions.all()) or [], list[Intention])
    if not any(matched_headers(row.permissions) for row in rows):
        return
    providers = {
        name: read_entry(JWT_PROVIDER.name, name, body_fields(entry))
        for name, entry in inventory.entries(JWT_PROVIDER.name)
    }
    used = _providers_by_destination(rows)
    for row in rows:
        destination = _destination(row)
        names = set().union(*used.values()) if destination == WILDCARD else used.get(destination, set())
        changes = {_CLIENT_CERT: "the built-in proxy now matches its own value of {}"}
        for provider in (providers[name] for name in (names | used.get(WILDCARD, set())) & providers.keys()):
            for header in token_headers(provider.locations or DEFAULT_LOCATIONS):
                if header in matched_headers(row.permissions) and runs_envoy(inventory):
                    changes[header] = "Envoy now matches {} as it was sent, with its JWT"
            for header in provider.forwarding.header_names if provider.forwarding is not None else ():
                changes[header] = "the built-in proxy now matches the verified claim in {}"
        for number, permission in enumerate(row.permissions):
            for header in sorted(matched_headers([permission]) & changes.keys()):
                change = f"Permissions[{number}]: {changes[header].format(header)}"
                yield Affected("intention", describe(row), change, _REVIEW)


def _destination(row: Intention) -> str:
    return name_key(row.destination_service or row.destination_name)


def _providers_by_destination(rows: list[Intention]) -> dict[str, set[str]]:
    """A sidecar knows the providers of all its intentions, and so sees their claims in any caller's request."""
    used: dict[str, set[str]] = {}
    for row in rows:
        names = provider_names((row.jwt, *(item.jwt for item in row.permissions)))
        used.setdefault(_destination(row), set()).update(names)
    return used
