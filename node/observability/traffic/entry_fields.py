"""The table of the fields of configuration entries whose changes a prediction may pass. Pure.

A field is harmless, in both directions or in one, or another part of the prediction judges it. Every other field,
including an unknown key of an untyped map, makes the calls in its scope ``depends``.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from itertools import zip_longest
from math import inf
from typing import Any, NamedTuple

import msgspec

from node.config.input.entry_durations import map_durations
from raftstate.entries.checks import body_fields, read_entry
from raftstate.entries.key_material import without_secrets
from raftstate.entries.rate_limits import rate_limits
from raftstate.entries.schema import Duration
from raftstate.model.proxy.permissive import PERMISSIVE
from raftstate.model.proxy.plan import CONNECT_TIMEOUT_S
from raftstate.model.proxy.request_limits import RequestLimit
from raftstate.model.rows.jwt import CLOCK_SKEW_S
from raftstate.model.values.durations import format_duration, parse_duration_s

Fields = dict[str, Any]
"""An entry as `set_fields` returns it, or a part of one."""
Passes = Callable[[Any, Any], bool]
"""Whether a field may change from one value to another. An unset value is None."""

_UNTYPED = dict[str, Any] | None
_PROTOCOL_HEADERS = (
    "accept", "access-control-", "authorization", "content-", "cookie", "grpc-", "location", "sec-websocket-",
    "set-cookie", "www-authenticate",
)  # fmt: skip
"""The prefixes of the headers without which a message may be rejected or misread."""
_UNSET: tuple[object, ...] = (None, {}, [])
_SHOWN_CHARS_MAX = 40
_struct_fields = cache(msgspec.structs.fields)


def harmless(old: Any, new: Any) -> bool:
    """No value of the field makes a call fail."""
    return True


def judged(old: Any, new: Any) -> bool:
    """Another part of the prediction compares what the field does."""
    return True


def _added(old: Any, new: Any) -> bool:
    return old is None


def _removed(old: Any, new: Any) -> bool:
    return new is None


def _replaced(old: Any, new: Any) -> bool:
    return old is not None


def _fewer(old: Any, new: Any) -> bool:
    return all(item in (old or ()) for item in new or ())


def _more(old: Any, new: Any) -> bool:
    return _fewer(new, old)


def _raised(default: float, old: Any, new: Any) -> bool:
    before, after = (default if value is None else value for value in (old, new))
    return isinstance(before, int | float) and isinstance(after, int | float) and 0 < before <= after


def _longer(default_s: float, old: Any, new: Any) -> bool:
    return _timeout_s(old, default_s) <= _timeout_s(new, default_s)


def _timeout_s(value: Duration | None, default_s: float = inf) -> float:
    """Return a timeout in seconds. A negative one is turned off."""
    seconds = default_s if value is None else parse_duration_s(value)
    return inf if seconds < 0 else seconds


def _same_on_the_wire(old: Any, new: Any) -> bool:
    return {old, new} in ({None, "tcp"}, {"http2", "grpc"})


def _permissive(old: Any, new: Any) -> bool:
    return bool(new == PERMISSIVE)


def _more_exposed(old: Any, new: Any) -> bool:
    before = dict(old or {})
    after = dict(new or {})
    return _more(before.pop("Paths", None), after.pop("Paths", None)) and before.items() <= after.items()


def _more_audiences(old: Any, new: Any) -> bool:
    return new is None or (old is not None and _more(old, new))


def _weaker_jwt(old: Any, new: Any) -> bool:
    if old is None or new is None:
        return new is None
    return _more(old.get("Providers"), new.get("Providers")) and ("AllowMissing" in new or "AllowMissing" not in old)


def _removed_authorizer(old: Any, new: Any) -> bool:
    """The service may rely on the headers that an authorizer has supplied."""
    return new is None and "CopyHeaders" not in old


def _header_edits(changes: Any) -> set[tuple[str, str, str]]:
    """Return each operation, header and value of one change of headers, or of a list of them."""
    edits = set()
    for change in changes if isinstance(changes, list) else [changes or {}]:
        for operation, names in change.items():
            values = names if isinstance(names, dict) else dict.fromkeys(names, "")
            edits |= {(operation, name.lower(), value) for name, value in values.items()}
    return edits


def _ordinary_headers(old: Any, new: Any) -> bool:
    changed = _header_edits(old) ^ _header_edits(new)
    return not any(name.startswith(_PROTOCOL_HEADERS) for _, name, _ in changed)


def _further_headers(old: Any, new: Any) -> bool:
    """Whether a request keeps the headers that it has had. Intentions judge the additional ones."""
    before = _header_edits(old)
    after = _header_edits(new)
    removes = any(operation == "Remove" for operation, _, _ in after - before)
    return before <= after and not removes and _ordinary_headers(old, new)


def _allows_as_many(old: RequestLimit, new: RequestLimit) -> bool:
    return old.requests_per_second <= new.requests_per_second and old.burst <= new.burst


def _wider_instance_limits(old: Any, new: Any) -> bool:
    """Only the first limit that matches applies, so only the last ones can be removed."""
    before, after = (
        [limit for group in rate_limits({"RateLimits": side}) for limit in group.limits] for side in (old, new)
    )
    pairs = zip(before, after, strict=False)
    return len(after) <= len(before) and all(a.match == b.match and _allows_as_many(a, b) for a, b in pairs)


def _wider_shared_limits(old: Any, new: Any) -> bool:
    def split(limit: Fields) -> tuple[RequestLimit, Fields]:
        rest = dict(limit)
        return RequestLimit(rest.pop("RequestsPerSecond", 0), rest.pop("RequestsMaxBurst", 0)), rest

    before = [split(limit) for limit in old or ()]
    return all(
        any(selector == other and _allows_as_many(previous, rate) for previous, other in before)
        for rate, selector in map(split, new or ())
    )


def _under(prefix: str, fields: Mapping[str, Passes]) -> dict[str, Passes]:
    return {f"{prefix}.{path}": passes for path, passes in fields.items()}


_LONGER = partial(_longer, inf)
_CIRCUIT_BREAKERS: dict[str, Passes] = {
    "MaxConnections": partial(_raised, 20_000),
    "MaxPendingRequests": partial(_raised, 1_000),
    "MaxConcurrentRequests": partial(_raised, 10_000),
}
_GATEWAY_LIMITS = _CIRCUIT_BREAKERS | {"PassiveHealthCheck": _removed}
_UPSTREAM: dict[str, Passes] = {
    "Protocol": _same_on_the_wire,
    "ConnectTimeoutMs": partial(_raised, CONNECT_TIMEOUT_S * 1000),
    "PassiveHealthCheck": _removed,
    "BalanceOutboundConnections": harmless,
    **_under("Limits", _CIRCUIT_BREAKERS),
}
_TELEMETRY = (
    "envoy_dogstatsd_url", "envoy_extra_static_clusters_json", "envoy_extra_stats_sinks_json",
    "envoy_listener_tracing_json", "envoy_metric_names", "envoy_stats_config_json", "envoy_stats_flush_interval",
    "envoy_stats_tags", "envoy_statsd_url", "envoy_tracing_json",
)  # fmt: skip
_OF_BOTH_DEFAULTS: dict[str, Passes] = {
    "MutualTLSMode": _permissive,
    "Expose": _more_exposed,
    "EnvoyExtensions": _fewer,
}
_FORWARDING: dict[str, Passes] = {
    "Filters.Headers": _further_headers,
    "Filters.URLRewrite.Path": judged,
    "ResponseFilters.Headers": _ordinary_headers,
}
_FILTERS: dict[str, Passes] = {
    "RetryFilter": harmless,
    "TimeoutFilter.RequestTimeout": _LONGER,
    "TimeoutFilter.IdleTimeout": _LONGER,
    "TimeoutFilter.BackendRequestTimeout": _LONGER,
    "JWT": _weaker_jwt,
    "SkipDefaultJWT": judged,
    "ClientAddresses": _removed,
    "ForwardAuth": _removed_authorizer,
    "Compression": harmless,
    "GRPCWeb": _added,
    "RequestMirror": harmless,
}
_HEADERS: dict[str, Passes] = {"RequestHeaders": _further_headers, "ResponseHeaders": _ordinary_headers}

FIELDS: dict[str, dict[str, Passes]] = {
    "service-router": {
        "Routes.Match": judged,
        **_under("Routes.Destination", dict.fromkeys(("Service", "ServiceSubset", "PrefixRewrite"), judged)),
        **_under("Routes.Destination", dict.fromkeys(("RequestTimeout", "IdleTimeout"), _LONGER)),
        **_under("Routes.Destination", dict.fromkeys(("NumRetries", "RetryOn", "RetryOnStatusCodes"), harmless)),
        "Routes.Destination.RetryOnConnectFailure": harmless,
        **_under("Routes.Destination", _HEADERS),
    },
    "service-splitter": {
        **_under("Splits", dict.fromkeys(("Weight", "Service", "ServiceSubset"), judged)),
        **_under("Splits", _HEADERS),
        "Sticky": harmless,
    },
    "service-resolver": {
        **dict.fromkeys(("DefaultSubset", "Subsets", "Redirect", "Failover"), judged),
        "ConnectTimeout": partial(_longer, CONNECT_TIMEOUT_S),
        "RequestTimeout": _LONGER,
        "LoadBalancer": harmless,
        "PrioritizeByLocality": harmless,
    },
    "service-defaults": {
        **_OF_BOTH_DEFAULTS,
        "Protocol": _same_on_the_wire,
        "MaxInboundConnections": partial(_raised, 50_000),
        "LocalConnectTimeoutMs": partial(_raised, 5_000),
        "LocalRequestTimeoutMs": partial(_raised, inf),
        "BalanceInboundConnections": harmless,
        "RateLimits": _wider_instance_limits,
        "TrustForwardedFor": _more,
        "Destination.Addresses": _replaced,
        **_under("UpstreamConfig.Defaults", _UPSTREAM),
        **_under("UpstreamConfig.Overrides", _UPSTREAM),
    },
    "proxy-defaults": {
        **_OF_BOTH_DEFAULTS,
        **_under("Config", dict.fromkeys(_TELEMETRY, harmless)),
        "Config.handshake_timeout_ms": partial(_raised, 10_000),
        "Config.peer_timeout_ms": partial(_raised, 120_000),
        **dict.fromkeys(("AccessLogs", "FailoverPolicy", "PrioritizeByLocality"), harmless),
    },
    "api-gateway": {
        **_under("Listeners", dict.fromkeys(("Name", "Port", "Hostname", "Default.JWT", "Override.JWT"), judged)),
        "Listeners.ClientAddresses": _removed,
        **_under("Defaults", _GATEWAY_LIMITS),
    },
    "http-route": {
        **dict.fromkeys(("Parents", "Hostnames", "Rules.Matches"), judged),
        "Rules.Name": harmless,
        **_under("Rules.Filters", _FILTERS),
        **_under("Rules", _FORWARDING),
        **_under("Rules.Services", _FORWARDING),
        **_under("Rules.Services", dict.fromkeys(("Name", "Weight"), judged)),
    },
    "tcp-route": dict.fromkeys(("Parents", "Services.Name"), judged),
    "ingress-gateway": {
        **dict.fromkeys(("Listeners.Port", "Listeners.Services.Name", "Listeners.Services.Hosts"), judged),
        "Listeners.Services.Meta": harmless,
        **_under("Listeners.Services", _HEADERS),
    },
    "terminating-gateway": {"Services.Name": judged},
    "jwt-provider": {
        "Audiences": _more_audiences,
        "ClockSkewSeconds": partial(_raised, CLOCK_SKEW_S),
        "CacheConfig": harmless,
        "JSONWebKeySet.Remote.CacheDuration": harmless,
        "JSONWebKeySet.Remote.RetryPolicy": harmless,
    },
    "mesh": {
        "TransparentProxy.MeshDestinationsOnly": judged,
        "HTTP.Incoming.RequestNormalization.InsecureDisablePathNormalization": judged,
        "HTTP.Incoming.RequestNormalization.MergeSlashes": judged,
        "AllowEnablingPermissiveMutualTLS": harmless,
        "TLS.Incoming.TLSMinVersion": harmless,
        "TLS.Outgoing.TLSMinVersion": harmless,
        "DrainTimeout": _LONGER,
    },
    "exported-services": {"Services.Name": judged, "Services.Consumers": _more},
    "request-limits": {"Limits": _wider_shared_limits},
    "request-tests": {"Faults": _fewer, "Connections": _fewer, "Mirrors": harmless, "Until": judged},
    "acme-certificate": {"Email": harmless},
}
"""By kind and path. A path has no list positions, and stands for all leaves below it, which a test pins.

The limits in gateways' routes are compared as ``Defaults``, and the settings in ``proxy-defaults`` that a service can
override as those of ``service-defaults``.
"""


class Difference(NamedTuple):
    """A changed field that is neither harmless nor judged."""

    path: str
    old: Any
    new: Any

    @property
    def text(self) -> str:
        """Its description. Only short values are shown."""
        old = _shown(self.old)
        new = _shown(self.new)
        if old and new:
            return f"{self.path} changes from {old} to {new}"
        if self.old is None:
            return f"{self.path} is added"
        return f"{self.path} is removed" if self.new is None else f"{self.path} changes"


def _shown(value: Any) -> str:
    if value is None:
        return "unset"
    if isinstance(value, dict | list):
        return ""
    text = str(value).lower() if isinstance(value, bool) else str(value)
    return text if len(text) <= _SHOWN_CHARS_MAX and text.isprintable() else ""


def differences(kind: str, old: Fields, new: Fields) -> list[Difference]:
    """Return the changes that the table does not pass. The items of lists are paired by position."""
    table = FIELDS.get(kind, {})
    if kind == "service-defaults":
        table = FIELDS["proxy-defaults"] | table
    return list(_differences(table, "", old, new))


def _differences(table: Mapping[str, Passes], path: str, old: Any, new: Any) -> Iterator[Difference]:
    if old == new or (old in _UNSET and new in _UNSET):
        return
    if path in table:
        if not table[path](old, new):
            yield Difference(path, old, new)
    elif isinstance(old or {}, dict) and isinstance(new or {}, dict) and (old or new):
        before = old or {}
        after = new or {}
        for key in sorted({*before, *after}):
            yield from _differences(table, f"{path}.{key}" if path else key, before.get(key), after.get(key))
    elif isinstance(old or new, list) and any(listed.startswith(f"{path}.") for listed in table):
        for old_item, new_item in zip_longest(old or (), new or ()):
            yield from _differences(table, path, old_item, new_item)
    else:
        yield Difference(path, old, new)


def set_fields(kind: str, name: str, entry: Mapping[str, Any] | None) -> Fields:
    """Return the fields of a stored entry that do not have their default, with one spelling for each duration.

    It omits secrets, which the servers do not return. It also omits ``Meta``, whose only effect is audit mode.
    """
    if entry is None:
        return {}
    stored = map_durations(kind, without_secrets(kind, body_fields(entry)), _canonical_duration)
    fields = _set_in(read_entry(kind, name, stored))
    return without(fields, "Meta", "Status", "Hash")


def _canonical_duration(value: Duration) -> Duration:
    seconds = parse_duration_s(value)
    return format_duration(seconds) if seconds else 0


def _set_in(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return list(map(_set_in, value))
    if isinstance(value, dict):
        return {key: _set_in(item) for key, item in value.items()}
    if not isinstance(value, msgspec.Struct):
        return value
    fields = {}
    for field in _struct_fields(type(value)):
        item = getattr(value, field.name)
        if item != field.default and field.name not in ("namespace", "partition"):
            item = without_zeros(item) if field.type == _UNTYPED else _set_in(item)
            if item not in _UNSET:
                fields[field.encode_name] = item
    return fields


def without_zeros(fields: Mapping[str, Any]) -> Fields:
    """Return an untyped map without its empty values, which clients send for the fields that they do not set."""
    items = ((key, without_zeros(item) if isinstance(item, Mapping) else item) for key, item in fields.items())
    return {key: list(item) if isinstance(item, tuple) else item for key, item in items if item}


def without(fields: Fields, *names: str) -> Fields:
    """Return a copy that lacks some fields."""
    return {name: value for name, value in fields.items() if name not in names}
