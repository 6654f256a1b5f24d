"""``RateLimits`` in service-defaults: the requests per second that each instance accepts. Pure.

Source: Consul's ``structs.RateLimits``. The first route that matches a request overrides the top-level limit.
"""

from collections.abc import Mapping
from typing import Any

from raftstate.entries.coercion import normalized_entry
from raftstate.entries.http_validation import regex_problem
from raftstate.entries.schema import BadEntry, Problems, convert_entry, count_problems, type_info_of
from raftstate.model.proxy.plan import Match
from raftstate.model.proxy.request_limits import RequestLimit, RequestLimits
from raftstate.model.wire import Wire

PER_SECOND_MAX = 1_000_000_000


class _Rate(Wire, frozen=True):
    requests_per_second: int = 0
    requests_max_burst: int = 0


class _Route(_Rate, frozen=True):
    path_exact: str = ""
    path_prefix: str = ""
    path_regex: str = ""


class _InstanceLevel(_Rate, frozen=True):
    routes: tuple[_Route, ...] = ()


class _RateLimits(Wire, frozen=True):
    instance_level: _InstanceLevel = _InstanceLevel()


class _RateLimitsField(Wire, frozen=True):
    rate_limits: _RateLimits = _RateLimits()


def _parse(entry: Mapping[str, Any] | None) -> _InstanceLevel:
    """Return the limits of a ``service-defaults`` entry. Raises :class:`BadEntry`."""
    if not entry or not entry.get("RateLimits"):
        return _InstanceLevel()
    kind, name = str(entry.get("Kind") or "service-defaults"), str(entry.get("Name") or "")
    normalized = normalized_entry({"RateLimits": entry["RateLimits"]}, type_info_of(_RateLimitsField), kind, name)
    return convert_entry(normalized, _RateLimitsField, kind, name).rate_limits.instance_level


def rate_limits(entry: Mapping[str, Any] | None) -> tuple[RequestLimits, ...]:
    """Return the per-instance limits in a service's defaults. Invalid ones are ignored; writes reject them."""
    try:
        instance_level = _parse(entry)
    except BadEntry:
        return ()
    limits = [
        RequestLimit(
            route.requests_per_second,
            route.requests_max_burst,
            Match(path_exact=route.path_exact, path_prefix=route.path_prefix, path_regex=route.path_regex),
        )
        for route in instance_level.routes
    ]
    if instance_level.requests_per_second:
        limits.append(RequestLimit(instance_level.requests_per_second, instance_level.requests_max_burst))
    name = str((entry or {}).get("Name") or "")
    display_name, key = f"service-defaults {name!r}", ("service-defaults", name)
    return (RequestLimits(display_name, tuple(limits), first_only=True, entry=key),) if limits else ()


def rate_limit_problems(entry: Mapping[str, Any]) -> Problems:
    """Validate the ``RateLimits`` field of an entry."""
    try:
        instance_level = _parse(entry)
    except BadEntry as error:
        yield error.field, error.text
        return
    at = "RateLimits.InstanceLevel"
    yield from count_problems(instance_level.routes, f"{at}.Routes")
    yield from _rate_problems(instance_level, f"{at}.")
    for number, route in enumerate(instance_level.routes):
        where = f"{at}.Routes[{number}]"
        paths = [item for item in (route.path_exact, route.path_prefix, route.path_regex) if item]
        if len(paths) != 1:
            yield where, "needs exactly one of PathExact, PathPrefix and PathRegex"
        if route.path_regex and (problem := regex_problem(route.path_regex)):
            yield f"{where}.PathRegex", problem
        if (path := route.path_exact or route.path_prefix) and not path.startswith("/"):
            yield f"{where}.{'PathExact' if route.path_exact else 'PathPrefix'}", f"{path!r} must begin with '/'"
        if not route.requests_per_second:
            yield f"{where}.RequestsPerSecond", "must be greater than 0"
        yield from _rate_problems(route, f"{where}.")


def _rate_problems(rate: _Rate, at: str) -> Problems:
    for field, value in (
        ("RequestsPerSecond", rate.requests_per_second),
        ("RequestsMaxBurst", rate.requests_max_burst),
    ):
        if not 0 <= value <= PER_SECOND_MAX:
            yield f"{at}{field}", f"{value} is not between 0 and {PER_SECOND_MAX}"
    if rate.requests_max_burst and not rate.requests_per_second:
        yield f"{at}RequestsPerSecond", "must be greater than 0 if RequestsMaxBurst is set"
