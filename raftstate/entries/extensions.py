"""``EnvoyExtensions`` of ``service-defaults`` and ``proxy-defaults``. Pure.

The entries' schemas leave the list untyped, because replicas must accept the empty items that older releases stored.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, override

import msgspec

from raftstate.entries.ext_authz import Arguments
from raftstate.entries.schema import BadEntry, Problems, Schema
from raftstate.entries.unsupported import is_non_default
from raftstate.entries.untyped_fields import checked_fields
from raftstate.model.proxy.external_authz import ExternalAuthz

FIELD = "EnvoyExtensions"
EXT_AUTHZ = "builtin/ext-authz"
EXTENSIONS_MAX = 4
_UNSUPPORTED = (
    f"the only supported extension is {EXT_AUTHZ}: use request-limits for rate limits, JWT in intentions for "
    "authentication, and a function URL as the Destination for AWS Lambda"
)
_ALL_VERSIONS = ("the extension applies to every version", ())
Entry = Mapping[str, Any]


class Extension(Schema, frozen=True):
    """One of ``EnvoyExtensions``."""

    name: str = ""
    arguments: Arguments = Arguments()
    required: bool = False
    """Makes no difference: a proxy never serves without the extension."""
    consul_version: str = ""
    envoy_version: str = ""

    unsupported_fields = {"ConsulVersion": _ALL_VERSIONS, "EnvoyVersion": _ALL_VERSIONS}


class _Extensions(Schema, frozen=True):
    envoy_extensions: tuple[Extension, ...] = ()

    @override
    def problems(self) -> Problems:
        if len(self.envoy_extensions) > EXTENSIONS_MAX:
            yield FIELD, f"has {len(self.envoy_extensions)} items; the maximum is {EXTENSIONS_MAX}"


def with_checked_extensions(kind: str, name: str, entry: dict[str, Any]) -> dict[str, Any]:
    """Validate the extensions in user input, and return the entry with their keys normalized. Raises BadEntry."""
    value = entry.get(FIELD)
    if not is_non_default(value, ()):
        return entry
    items = value if isinstance(value, list | tuple) else [value]
    if not all(map(_is_ext_authz, items)):
        raise BadEntry(kind, name, FIELD, _UNSUPPORTED)
    return entry | checked_fields(kind, name, {FIELD: items}, _Extensions)


def extension_problems(extensions: Iterable[Any] | None) -> Problems:
    """Reject what agents could not compile. Replicas check this, because a write may bypass the HTTP API."""
    try:
        declared_authz("", "", {FIELD: extensions})
    except (TypeError, ValueError, msgspec.MsgspecError) as error:
        yield FIELD, f"{EXT_AUTHZ} is invalid: {error}"


def declared_authz(kind: str, name: str, entry: Entry | None) -> tuple[ExternalAuthz, ...]:
    """Return the external authorization that a stored entry declares."""
    items = filter(_is_ext_authz, (entry or {}).get(FIELD) or ())
    return tuple(_compiled(kind, name, msgspec.json.encode(item)) for item in items)


def external_authz_of(
    service: str, defaults: Entry | None, proxy_defaults: Entry | None
) -> tuple[ExternalAuthz, ...]:
    """Return the servers that must all allow a service's requests, in order.

    Those in ``proxy-defaults`` do not authorize the calls to themselves, which would never end.
    """
    shared = declared_authz("proxy-defaults", "global", proxy_defaults)
    if any(item.service == service for item in shared) or _is_tcp_only(defaults or {}):
        shared = ()
    return *shared, *declared_authz("service-defaults", service, defaults)


def external_authz_among(entries: Mapping[tuple[str, str], Entry], service: str) -> tuple[ExternalAuthz, ...]:
    """Like `external_authz_of`, given all entries by kind and name."""
    defaults = entries.get(("service-defaults", service))
    return external_authz_of(service, defaults, entries.get(("proxy-defaults", "global")))


def adds_exemption(service: str, before: Entry | None, after: Entry, proxy_defaults: Entry | None) -> bool:
    """Whether a change of ``service-defaults`` exempts a service or a port from the servers in ``proxy-defaults``."""
    if not external_authz_of(service, None, proxy_defaults) or _is_tcp_only(before or {}):
        return False
    return not _declared_tcp(after) <= _declared_tcp(before or {}) or _is_tcp_only(after)


def _declared_tcp(defaults: Entry) -> set[str]:
    """Return the names of the ports that are set to ``tcp``. An empty name stands for the service itself."""
    parts = ({**defaults, "Name": ""}, *(defaults.get("Ports") or ()))
    return {part["Name"] for part in parts if part.get("Protocol") == "tcp"}


def _is_tcp_only(defaults: Entry) -> bool:
    port_protocols = {port.get("Protocol") or "tcp" for port in defaults.get("Ports") or ()}
    return defaults.get("Protocol") == "tcp" and port_protocols <= {"tcp"}


def _is_ext_authz(item: Any) -> bool:
    fields = item if isinstance(item, Mapping) else {}
    return any(str(key).lower() == "name" and value == EXT_AUTHZ for key, value in fields.items())


@lru_cache(1024)
def _compiled(kind: str, name: str, extension: bytes) -> ExternalAuthz:
    return msgspec.json.decode(extension, type=Extension).arguments.config.compiled(kind, name)
