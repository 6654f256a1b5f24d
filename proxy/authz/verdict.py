"""Sums up what a sidecar decides about all calls from one service or instance to another. Pure."""

from collections.abc import Iterable

from proxy.authz.intentions import Decision
from raftstate.model.rows.intention import DENY, HTTPMatch

ALLOWED = "allowed"
DENIED = "denied"
ALL_HTTP = "all-http"
SOME_REQUESTS = "some-requests"
SOME_INSTANCES = "some-instances"
EXCEPT_INSTANCES = "except-instances"
_EVERY_REQUEST = HTTPMatch(path_prefix="/")


def verdict_of(general: Decision, overrides: Iterable[Decision]) -> str:
    """Return `DENIED` only if no call can pass, and `ALLOWED` only if the intentions deny none."""
    verdict = _of_decision(general)
    if all(_of_decision(item) == verdict for item in overrides):
        return verdict
    if verdict == ALLOWED:
        return EXCEPT_INSTANCES
    return SOME_INSTANCES if verdict == DENIED else SOME_REQUESTS


def _of_decision(decision: Decision) -> str:
    if not decision.permissions:
        return ALLOWED if decision.allowed else DENIED
    denies_some = False
    for permission in decision.permissions:
        matches_all = permission.http == _EVERY_REQUEST and not permission.jwt
        if permission.action != DENY:
            return ALL_HTTP if matches_all and not denies_some else SOME_REQUESTS
        if matches_all:
            return DENIED
        denies_some = True
    return DENIED
