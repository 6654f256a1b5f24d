"""A proxy's own settings, each declared once. Pure.

The registration's ``Config`` takes precedence over ``service-defaults``, which takes precedence over
``proxy-defaults``. They are stored and sent as dictionaries, in which an unusable value counts as not set.
"""

from collections.abc import Callable, Mapping
from typing import Annotated, Any, NamedTuple, get_type_hints

import msgspec

from raftstate.model.proxy.caller_address import caller_address_problem
from raftstate.model.proxy.protocol import default_protocol, protocol_of

ALL = "connections"
INBOUND = "inbound connections"
HTTP = "HTTP connections"
INBOUND_HTTP = "inbound HTTP connections"
CONSUL_METRIC_NAMES = "consul"
_DURATION_KEYS = ("interval", "base_ejection_time")
Entry = Mapping[str, Any]


class Declared(NamedTuple):
    """What there is to know about a setting, besides its type and its key in ``Config``."""

    entry_field: str = ""
    """Its name in ``service-defaults``, if it can be set there."""
    closes: str = ""
    """The connections that Envoy closes when it changes."""
    level: int = 0
    """The feature level that ``entry_field`` needs."""
    problem: Callable[[object], str] = lambda value: ""
    """Returns why a user may not write a value."""
    is_port: bool = False


def _metric_names_problem(value: object) -> str:
    return "" if value in (None, "", "lictor", CONSUL_METRIC_NAMES) else 'must be "lictor" or "consul"'


class ProxySettings(msgspec.Struct, frozen=True):
    """Each field's name is its key in ``Config``. Zero and the empty string mean that it is not set."""

    protocol: Annotated[str, Declared(closes=ALL)] = ""
    """The entries declare it by a rule of its own: `raftstate.model.proxy.protocol`."""
    bind_address: Annotated[str, Declared(closes=INBOUND)] = ""
    bind_port: Annotated[int, Declared(closes=INBOUND, is_port=True)] = 0
    transparent_dns_port: Annotated[int, Declared(is_port=True)] = 0
    max_inbound_connections: Annotated[float, Declared("MaxInboundConnections")] = 0.0
    local_connect_timeout_ms: Annotated[float, Declared("LocalConnectTimeoutMs")] = 0.0
    local_request_timeout_ms: Annotated[float, Declared("LocalRequestTimeoutMs", INBOUND_HTTP)] = 0.0
    handshake_timeout_ms: Annotated[float, Declared(closes=INBOUND)] = 0.0
    peer_timeout_ms: Annotated[float, Declared()] = 0.0
    balance_inbound_connections: Annotated[str, Declared("BalanceInboundConnections", INBOUND)] = ""
    caller_address: Annotated[str, Declared("CallerAddress", problem=caller_address_problem)] = ""
    envoy_listener_tracing_json: Annotated[str, Declared(closes=HTTP)] = ""
    envoy_local_cluster_json: Annotated[str, Declared()] = ""
    envoy_metric_names: Annotated[str, Declared(problem=_metric_names_problem)] = ""
    envoy_public_listener_json: Annotated[str, Declared(closes=INBOUND)] = ""
    envoy_tracing_json: Annotated[str, Declared(closes=HTTP)] = ""


_HINTS = get_type_hints(ProxySettings, include_extras=True)
DECLARED: dict[str, Declared] = {key: hint.__metadata__[0] for key, hint in _HINTS.items()}
TYPES: dict[str, type] = {key: hint.__origin__ for key, hint in _HINTS.items()}
NUMBERS = frozenset(key for key, kind in TYPES.items() if kind in (int, float))
ENTRY_FIELDS = {key: item.entry_field for key, item in DECLARED.items() if item.entry_field}


def resolve_settings(
    config: object, defaults: Entry | None = None, proxy_defaults: Entry | None = None
) -> ProxySettings:
    """Return the settings of a proxy, from its ``Config`` and its service's two entries."""
    merged = sidecar_config(normalize_config(config), defaults, proxy_defaults)
    merged["protocol"] = protocol_of(config) or default_protocol(defaults, proxy_defaults)
    return ProxySettings(**{key: _typed(key, value) for key, value in merged.items() if key in DECLARED})


def _typed(key: str, value: object) -> Any:
    kind = TYPES[key]
    if key not in NUMBERS:
        return value if isinstance(value, kind) else kind()
    if isinstance(value, bool) or not isinstance(value, int | float) or not value > 0:
        return kind()
    if DECLARED[key].is_port and value > 65535:
        return 0
    return kind(min(value, 2**53))


def sidecar_config(config: Mapping[str, Any], defaults: Entry | None, proxy_defaults: Entry | None) -> dict[str, Any]:
    """Return a proxy's ``Config`` with the values that it inherits, as it is sent to the proxy."""
    values = {key: defaults[field] for key, field in ENTRY_FIELDS.items() if defaults and defaults.get(field)}
    return {**normalize_config((proxy_defaults or {}).get("Config")), **values, **config}


def normalize_config(config: object) -> dict[str, Any]:
    """Normalize a registered configuration, which Consul also decodes loosely.

    Single-item lists from HCL blocks become objects, names become lower case, and numeric strings become numbers.
    """
    normalized = {}
    for name, value in settings_of(config).items():
        if isinstance(value, list) and len(value) == 1 and isinstance(value[0], Mapping):
            value = value[0]
        if isinstance(value, Mapping):
            value = normalize_config(value)
        elif isinstance(value, str) and value.isascii() and value.isdigit() and name not in _DURATION_KEYS:
            value = int(value)
        normalized[name] = value
    return normalized


def settings_of(config: object) -> dict[str, Any]:
    """Return a proxy's ``Config`` with lower-case keys, because Consul reads them case-insensitively."""
    return {str(name).lower(): value for name, value in config.items()} if isinstance(config, Mapping) else {}
