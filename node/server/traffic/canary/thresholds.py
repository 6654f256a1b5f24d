"""Reads the warm-up and the margins of a new rollout. Pure."""

import re
from collections.abc import Callable

from node.backend.protocol.canary_rpcs import NewCanary
from node.errors import Refused
from raftstate.model.rows.canary import Margin, Thresholds
from raftstate.model.values.durations import parse_duration_s

DURATION_S_MAX = 86_400
FACTOR_MAX = 1000
_NUMBER = re.compile(r"[0-9]+\.?[0-9]*|\.[0-9]+")


def thresholds_for(request: NewCanary, defaults: Thresholds) -> Thresholds:
    """Return a request's thresholds, with the defaults for what it omits. Raises Refused."""
    try:
        warm_up_s = _duration_s(request.warm_up) if request.warm_up else defaults.warm_up_s
    except ValueError:
        raise Refused(f"the warm-up must be from 0s to 24h, not {request.warm_up[:80]!r}") from None
    return Thresholds(
        warm_up_s,
        _margin("error", request.error_margin, defaults.error_rate, _share, "2x,5%"),
        _margin("client error", request.client_error_margin, defaults.client_error_rate, _share, "2x,5%"),
        _margin("p50", request.p50_margin, defaults.p50_ms, _duration_ms, "2x,50ms"),
        _margin("p95", request.p95_margin, defaults.p95_ms, _duration_ms, "2x,50ms"),
    )


def _margin(name: str, text: str, default: Margin, read_difference: Callable[[str], float], example: str) -> Margin:
    parts = "".join(text.lower().split()).split(",") if text else []
    try:
        (factor,) = [_factor(part) for part in parts if part.endswith("x")] or [default.factor]
        (difference,) = [read_difference(part) for part in parts if not part.endswith("x")] or [default.difference]
    except ValueError:
        raise Refused(
            f"the {name} margin must be a factor from 1x to {FACTOR_MAX}x, a difference, or both, as in {example}; "
            f"not {text[:80]!r}"
        ) from None
    return Margin(factor, difference)


def _factor(text: str) -> float:
    return _number(text, "x", 1, FACTOR_MAX)


def _share(text: str) -> float:
    return _number(text, "%", 0, 100) / 100


def _number(text: str, unit: str, low: float, high: float) -> float:
    digits = text.removesuffix(unit)
    if digits == text or not _NUMBER.fullmatch(digits) or not low <= float(digits) <= high:
        raise ValueError(text)
    return float(digits)


def _duration_ms(text: str) -> float:
    return _duration_s(text) * 1000


def _duration_s(text: str) -> float:
    duration_s = parse_duration_s(text)
    if not text or not 0 <= duration_s <= DURATION_S_MAX:
        raise ValueError(text)
    return duration_s
