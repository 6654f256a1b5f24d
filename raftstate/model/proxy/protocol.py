"""The protocol that configuration entries declare for a service. Pure."""

from collections.abc import Callable, Mapping

_SERVICE_DEFAULTS = "service-defaults"


def service_protocol(lookup: Callable[[str, str], object], service: str) -> str:
    """Return the protocol in ``service-defaults``, else in ``proxy-defaults``; empty if neither declares one.

    ``lookup`` returns an entry by its kind and name: as a mapping, already parsed, or None.
    """
    own = protocol_of(lookup(_SERVICE_DEFAULTS, service))
    protocol = own or protocol_of(_field(lookup("proxy-defaults", "global"), "config"))
    return protocol.lower()


def declared_protocol(entries: Mapping[tuple[str, str], object], service: str) -> str:
    """Return `service_protocol` for entries by kind and name."""
    return service_protocol(lambda kind, name: entries.get((kind, name)), service)


def default_protocol(defaults: object, proxy_defaults: object) -> str:
    """Return `service_protocol` for a service's two entries."""
    return service_protocol(lambda kind, _: defaults if kind == _SERVICE_DEFAULTS else proxy_defaults, "")


def protocol_of(config: object) -> str:
    """Return the protocol in one entry or ``Config``, or ``""``."""
    value = _field(config, "protocol")
    return value if isinstance(value, str) else ""


def _field(source: object, name: str) -> object:
    if not isinstance(source, Mapping):
        return getattr(source, name, None)
    return {str(key).lower(): value for key, value in source.items()}.get(name)
