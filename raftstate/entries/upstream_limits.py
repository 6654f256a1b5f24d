"""Circuit breakers and passive health checks, in ``service-defaults`` and in the entries of gateways. Pure."""

from collections.abc import Iterable, Mapping
from typing import Any, override

import msgspec

from raftstate.entries.schema import BadEntry, Duration, Problems, Schema
from raftstate.entries.untyped_fields import checked_fields
from raftstate.model.values.input_warnings import WarningsTo, warn

_ALL_5XX = ("all 5xx responses count alike: set Consecutive5xx", ())
Settings = dict[str, Any]
"""The fields of a `GatewayLimits` that are set."""


class Limits(Schema, frozen=True):
    """``Limits`` of an upstream's configuration."""

    max_connections: int | None = None
    max_pending_requests: int | None = None
    max_concurrent_requests: int | None = None

    @override
    def problems(self) -> Problems:
        for field in Limits.__struct_fields__:
            if (getattr(self, field) or 0) < 0:
                yield "", f"{field} must not be negative"


class PassiveHealthCheck(Schema, frozen=True):
    """``PassiveHealthCheck`` of an upstream's configuration."""

    interval: Duration = 0
    max_failures: int | None = None
    enforcing_consecutive_5xx: int | None = msgspec.field(default=None, name="EnforcingConsecutive5xx")
    max_ejection_percent: int | None = None
    base_ejection_time: Duration = 0
    consecutive_5xx: int | None = msgspec.field(default=None, name="Consecutive5xx")
    """Overrides ``MaxFailures``."""
    consecutive_gateway_failure: int | None = None
    enforcing_consecutive_gateway_failure: int | None = None

    unsupported_fields = {"ConsecutiveGatewayFailure": _ALL_5XX, "EnforcingConsecutiveGatewayFailure": _ALL_5XX}

    @override
    def problems(self) -> Problems:
        for field, count in (("MaxFailures", self.max_failures), ("Consecutive5xx", self.consecutive_5xx)):
            if count is not None and count < 0:
                yield field, "must not be negative"
        for field, percent in (
            ("EnforcingConsecutive5xx", self.enforcing_consecutive_5xx),
            ("MaxEjectionPercent", self.max_ejection_percent),
        ):
            if percent is not None and not 0 <= percent <= 100:
                yield field, f"{percent} is not a percentage from 0 to 100"


class GatewayLimits(Limits, frozen=True):
    """``Defaults`` of a gateway, or ``Limits`` of a service behind it. A limit of 0 is unset."""

    passive_health_check: PassiveHealthCheck | None = None


def gateway_limits(fields: Mapping[str, Any] | None) -> Settings:
    """Return the settings in a stored `GatewayLimits`; none if it is invalid, which older releases did not check."""
    if not fields:
        return {}
    try:
        with WarningsTo(lambda warning: None):
            checked = checked_fields("", "", fields, GatewayLimits)
    except BadEntry:
        return {}
    return {name: value for name, value in checked.items() if value}


def warn_if_invalid(fields: Mapping[str, Any] | None, description: str) -> None:
    """Warn if a `GatewayLimits` cannot be applied."""
    try:
        if fields:
            checked_fields("", "", fields, GatewayLimits)
    except BadEntry as error:
        warn(f"{description} have no effect: {error.problem}")


def limits_by_service(items: Iterable[tuple[str, Settings]]) -> dict[str, Settings]:
    """Combine the settings of several routes. As in Consul, the lowest limit and the first health check apply."""
    by_service: dict[str, Settings] = {}
    for service, settings in items:
        for name, value in settings.items():
            combined = by_service.setdefault(service, {})
            combined.setdefault(name, value)
            if isinstance(value, int):
                combined[name] = min(combined[name], value)
    return by_service
