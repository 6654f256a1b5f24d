"""Predicts which observed calls a change of intentions would block or allow. Pure.

It uses the same policy code as the sidecars. Traffic is recorded by service, and by method and path where sidecars
record them. A decision that needs more information than that is reported as ``depends``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from proxy.authz import Decision, JwtVerifier, Policy, Request, compile_policy
from raftstate.model.rows.intention import ANY_PORT, WILDCARD, Intention, as_written
from raftstate.model.values.identity import Identity
from raftstate.model.wire import Wire
from raftstate.state.intention_tables import IntentionKey, intention_key
from raftstate.state.intentions import describe

BLOCKED = "cut"
ALLOWED = "allowed"
DEPENDS = "depends"


class Effect(Wire, frozen=True):
    """The effect of a change of intentions on observed calls."""

    source: str
    destination: str
    effect: str
    method: str
    path: str
    calls: int
    last_call: str
    reason: str
    datacenter: str = ""
    """Where the calls were observed; empty if no other datacenter shares the intentions."""
    unchecked: bool = False
    """If set, this row stands for all calls of a datacenter that could not be checked."""


def unchecked_effect(datacenter: str, error: str) -> Effect:
    """Return the row for a datacenter whose calls are unknown."""
    reason = f"datacenter {datacenter} could not be checked: {error}"
    return Effect(WILDCARD, WILDCARD, DEPENDS, "", "", 0, "", reason, datacenter, unchecked=True)


def changed(existing: Iterable[Intention], upserts: Iterable[Intention], deleted: Iterable[str]) -> list[Intention]:
    """Return the intentions after a change. ``deleted`` holds intention IDs."""
    deleted_ids = set(deleted)
    after = {intention_key(item): item for item in existing if item.id not in deleted_ids}
    return list((after | {intention_key(item): item for item in upserts}).values())


def simulated(
    pairs: Iterable[Mapping[str, Any]],
    before: tuple[Sequence[Intention], bool],
    after: tuple[Sequence[Intention], bool],
) -> list[Effect]:
    """Return the effects of a change on the service pairs from ``/v1/mesh/seen``.

    ``before`` and ``after``: the intentions, and whether a call that none of them matches is allowed.
    """
    tokens = JwtVerifier(assumes_valid=True)
    old = compile_policy(*before, tokens, ANY_PORT)
    new = compile_policy(*after, tokens, ANY_PORT)
    by_port = _port_intentions(before[0]) ^ _port_intentions(after[0])
    instances = _instance_intentions(before[0]) ^ _instance_intentions(after[0])
    effects: list[Effect] = []
    for pair in pairs:
        if pair["Calls"] or pair["Refusals"] or pair["Active"]:
            effects += (_row(pair, *effect) for effect in _effects(pair, old, new))
            if any(_covers(instance, pair) for instance in instances):
                effects.append(
                    _row(
                        pair,
                        DEPENDS,
                        "the change affects intentions for individual instances, but calls are recorded per service",
                    )
                )
            if any(_covers(item, pair) for item in by_port):
                effects.append(
                    _row(pair, DEPENDS, "the change affects named ports, but calls are recorded per service")
                )
    return effects


def _port_intentions(intentions: Iterable[Intention]) -> set[tuple[IntentionKey, str, str]]:
    rows = (as_written(row) for row in intentions if row.ports)
    return {(intention_key(row), row.action, repr(sorted(row.ports or ()))) for row in rows}


def _instance_intentions(intentions: Iterable[Intention]) -> set[tuple[IntentionKey, str, str]]:
    return {
        (intention_key(intention), intention.action, repr(intention.permissions))
        for intention in intentions
        if intention.source_service or intention.destination_service
    }


def _covers(intention: tuple[IntentionKey, str, str], pair: Mapping[str, Any]) -> bool:
    (source_service, source, destination_service, destination), _, _ = intention
    return (source_service or source) in (pair["Source"], WILDCARD) and (destination_service or destination) in (
        pair["Destination"],
        WILDCARD,
    )


def _row(pair: Mapping[str, Any], effect: str, reason: str, method: str = "", path: str = "") -> Effect:
    calls = pair["Calls"]
    last = pair["LastCall"]
    return Effect(pair["Source"], pair["Destination"], effect, method, path, calls, last, reason)


def _effects(pair: Mapping[str, Any], old: Policy, new: Policy) -> Iterator[tuple[str, ...]]:
    source = Identity.named(pair["Source"])
    destination = pair["Destination"]
    old_decision = old.decide(source, destination, "")
    new_decision = new.decide(source, destination, "")
    if (old_decision.allowed, old_decision.permissions) == (new_decision.allowed, new_decision.permissions):
        return
    if not new_decision.permissions:
        # Without permissions, all of the pair's requests are either allowed or blocked.
        if new_decision.allowed and (not old_decision.allowed or pair["Refusals"]):
            yield ALLOWED, _reason(new_decision)
        elif not new_decision.allowed and (pair["Calls"] or pair["Active"]):
            yield BLOCKED, _reason(new_decision)
        return
    recorded_requests = [request for request in pair["Requests"] if request["Path"]]
    for request in recorded_requests:
        http_request = Request(request["Method"], request["Path"])
        old_result = old.decide_request(source, destination, "", http_request)
        new_result = new.decide_request(source, destination, "", http_request)
        if old_result.allowed != new_result.allowed:
            yield ALLOWED if new_result.allowed else BLOCKED, _reason(new_result), request["Method"], request["Path"]
    if _has_headers(old_decision) or _has_headers(new_decision):
        yield DEPENDS, "the permissions match on headers, which are not recorded"
    elif len(recorded_requests) < len(pair["Requests"]) or not recorded_requests:
        yield DEPENDS, "the permissions apply to each request, and some methods and paths were not recorded"


def _reason(decision: Decision) -> str:
    """Return a description of the rule behind the decision."""
    if decision.intention is None:
        return decision.reason
    verdict = "allows it" if decision.allowed else "denies it"
    if decision.permissions:
        verdict = decision.outcome
    return f"intention {describe(decision.intention)}: {verdict}"


def _has_headers(decision: Decision) -> bool:
    return any(permission.http.header for permission in decision.permissions)
