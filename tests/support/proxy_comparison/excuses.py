"""The rows of the table of differences. Each says exactly what a proxy does instead of what the manual says.

A row computes its answer from the manual's, so anything else in the same place is a difference. No row lets a denied
request arrive. Only `REWRITE_GUARD` lets one reach the wrong service, and only if its router's write has warned.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple
from urllib.parse import unquote

from raftstate.entries.envoy_differences import Difference
from tests.support.proxy_comparison.mesh import BUILTIN, ENVOY, Pairing
from tests.support.proxy_comparison.model import (
    MANUAL,
    Fate,
    Model,
    Reading,
    is_unusual,
    role_of,
    with_token_consumed,
)
from tests.support.proxy_comparison.wire import Request

_READINGS: dict[Difference, dict[str, Any]] = {
    Difference.METHOD_OVERRIDE: {"by_one_permission": True},
    Difference.UNICODE: {"knows_unicode": False},
    Difference.MANY_VALUES: {"values_max": 2},
}
"""The fields of `Reading` that a row changes."""


class Answer(NamedTuple):
    """What a pairing does where the manual has ``usual``, and the rows that say so."""

    usual: Fate
    fate: Fate
    rows: tuple[Difference, ...] = ()


def answers(model: Model, request: Request, pairing: Pairing, reading: Reading = MANUAL) -> list[Answer]:
    """Return what may become of a request that the calling proxy forwards."""
    fates = model.fates(request, reading)
    if pairing.callee != ENVOY or model.is_tcp:
        return [Answer(fate, fate) for fate in fates]
    found = [_at_envoy(model, request, reading, number, fate) for number, fate in enumerate(fates)]
    normalized = model.fates(request, reading._replace(always_normalizes=True))
    return found + [
        _with_target(answer, other.request.target)
        for answer, other in zip(found, normalized, strict=True)
        if answer.fate.is_allowed and answer.fate.request.target != other.request.target
    ]


def _with_target(answer: Answer, target: str) -> Answer:
    """Envoy may normalize a path that the manual leaves unchanged. ``test_real_servers.py`` says when it does not."""
    fate = answer.fate._replace(request=answer.fate.request._replace(target=target))
    return Answer(answer.usual, fate, (*answer.rows, Difference.UNUSUAL_PATHS))


def _at_envoy(model: Model, request: Request, reading: Reading, number: int, usual: Fate) -> Answer:
    if not usual.instance:
        return Answer(usual, usual)
    if request.values("trace_id") and model.matches_on_headers(usual.instance[:3]):
        return Answer(usual, usual._replace(status=400), (Difference.UNDERSCORES,))
    fate = usual
    rows: list[Difference] = []
    for row, fields in _READINGS.items():
        reading = reading._replace(**fields)
        stricter = model.fates(request, reading)[number]
        if stricter.status not in (0, fate.status):
            fate = stricter
            rows.append(row)
    with_best_claims = model.fates(request, reading._replace(has_best_claims=True))[number]
    answer = _with_envoys_jwt(model, request, fate, with_best_claims)
    if answer != fate:
        rows.append(Difference.UNNEEDED_JWT if fate.is_allowed else Difference.JWT_STATUS)
    return Answer(usual, answer, tuple(rows))


def _with_envoys_jwt(model: Model, request: Request, fate: Fate, with_best_claims: Fate) -> Fate:
    """Envoy verifies every token before it decides, whether or not the request needs one."""
    if not model.uses_jwt(fate.instance[:3]):
        return fate
    may_be_lifted = model.accepts_jwt(request.caller, fate.instance[:3]) and with_best_claims.status != 403
    if fate.status == 403 and not role_of(request) and may_be_lifted:
        return fate._replace(status=401)
    if fate.is_allowed and role_of(fate.request):
        return fate._replace(request=with_token_consumed(fate.request))
    return fate


def guarding_callers(model: Model, request: Request, warnings: Sequence[str]) -> Iterator[str]:
    """`Difference.REWRITE_GUARD`: yield the kinds of caller that may respond with 400 although the other does not."""
    if not (is_unusual(request) and model.may_reject_rewrite(request)):
        return
    number = model.route_number(request)
    if number or has_parent_segment(request):
        yield ENVOY
    route = f"service-router '{request.upstream}-{BUILTIN}': Routes[{number}]: "
    is_warned = any(text.startswith(route) and "PathRegex" in text for text in warnings)
    if "%" in request.target.partition("?")[0] and is_warned:
        yield BUILTIN


def has_parent_segment(request: Request) -> bool:
    return ".." in unquote(unquote(request.target.partition("?")[0]))


def lost_connection_status(pairing: Pairing, protocol: str) -> int:
    """`Difference.OWN_REPLIES`: return the status if the app closes its connection. gRPC has one for both."""
    return 502 if pairing.callee == BUILTIN and protocol != "grpc" else 503
