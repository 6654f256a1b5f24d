"""The intended changes since the last release. Each corrects a wrong result. Empty this list after a release."""

from __future__ import annotations

import re
from enum import Enum

from tests.support.proxy_comparison.excuses import excuse
from tests.support.proxy_comparison.faults import Story
from tests.support.proxy_comparison.mesh import BUILTIN, ENVOY, Pairing
from tests.support.proxy_comparison.model import Model, is_unusual
from tests.support.proxy_comparison.wire import Outcome, Request


class Change(Enum):
    """Each value is a quotation from the changelog."""

    UNSEEN_CONDITIONS = "on `:authority`, `:path`, `:method` or `Upgrade`, on a path with `%20`"
    UPGRADE_HEADERS = "applies `ResponseHeaders` to an accepted upgrade"
    REJECTIONS = "the status of a rejected upload, and a 403 from a built-in sidecar that denies it"
    PATHS = "normalizes a path only where permissions match on paths"
    HEADER_VALUES = "long, repeated and comma-separated header values"
    QUERIES = "decodes query parameters"
    REWRITES = "joins `PrefixRewrite` with one slash"
    SPLIT_HEADERS = "applies a split's request headers after its route's"
    LAST_RESORT = "keeps to the first target if none is healthy"
    RETRIES = "retries on another instance"
    HUNG_APPS = "Envoy fails over from a hung application"
    FEW_ERRORS = "ejects an instance after five errors in a row"


def change_after(story: Story, pairing: Pairing) -> Change | None:
    """Return why the last release may have treated a failing instance differently."""
    if story.fault == "early":
        return Change.REJECTIONS if ENVOY in pairing else None
    if pairing.caller != ENVOY:
        return None
    if story.kind == "retry":
        return Change.RETRIES
    if story.policy != "failover" or story.fault == "close":
        return Change.FEW_ERRORS
    return Change.HUNG_APPS if (story.kind, story.fault) == ("outage", "hang") else None


def may_eject(model: Model, request: Request, pairing: Pairing) -> bool:
    """Whether the last release may have taken the rejection of a request for the failure of an instance."""
    fates = model.fates(request)
    actions = [model.intention(request.caller, fate.instance[:3]).get("Action") for fate in fates]
    if pairing == (ENVOY, BUILTIN) and "deny" in actions:
        return True
    is_rejected = "early" in request.values("x-app") or not all(fate.is_allowed for fate in fates)
    return ENVOY in pairing and is_rejected and request.body_size > 5000


def change_of(
    model: Model, request: Request, pairing: Pairing, before: set[Outcome], now: set[Outcome]
) -> Change | None:
    """Return why a request has other outcomes than in the last release."""
    was_served = all(outcome.receivers for outcome in before)
    is_allowed = all(fate.is_allowed for fate in model.fates(request))
    if was_served and is_allowed and any(excuse(model, request, pairing, outcome) for outcome in now):
        return None  # the table of differences does not excuse the loss of what has worked
    if may_eject(model, request, pairing):
        return Change.REJECTIONS
    fields = {name for name in Outcome._fields if _values(before, name) != _values(now, name)}
    if pairing.caller == BUILTIN and fields == {"response_headers"} and 101 in _values(now, "status"):
        return Change.UPGRADE_HEADERS
    return _at_caller(model, request, pairing.caller, fields) or _at_callee(model, request, pairing.callee, fields)


def _values(outcomes: set[Outcome], field: str) -> set[object]:
    return {getattr(outcome, field) for outcome in outcomes}


def _at_caller(model: Model, request: Request, kind: str, fields: set[str]) -> Change | None:
    match, destination = model.route(request)
    routes = repr(model.routes(request))
    if _is_about_upgrade(routes, request) or (kind == BUILTIN and "'Name': ':" in routes):
        return Change.UNSEEN_CONDITIONS
    if kind == BUILTIN:
        return None
    if "QueryParam" in routes and re.search(r"\?.*[%+]", request.target):
        return Change.QUERIES
    if "PrefixRewrite" in destination and "PathPrefix" in match and fields & {"request_line", "status"}:
        return Change.REWRITES
    if "RequestHeaders" in destination and model.splits_change_headers() and "request_headers" in fields:
        return Change.SPLIT_HEADERS
    if fields & {"receivers", "status"} and any(
        model.health[fate.instance] != "passing" for fate in model.fates(request)
    ):
        return Change.LAST_RESORT
    return None


def _at_callee(model: Model, request: Request, kind: str, fields: set[str]) -> Change | None:
    if not fields & {"status", "request_line", "receivers"}:
        return None
    for fate in model.fates(request):
        rules = repr(model.intention(request.caller, fate.instance[:3]))
        if kind == ENVOY and (is_unusual(request) or is_unusual(fate.request) or "|" in request.target):
            return Change.PATHS
        if "'Name': ':" in rules or _is_about_upgrade(rules, request) or ("%" in rules and "%" in request.target):
            return Change.UNSEEN_CONDITIONS
        values = [",".join(fate.request.values(name)) for name in re.findall("'Name': '(.*?)'", rules)]
        if kind == ENVOY and any("," in value or len(value) > 8000 for value in values):
            return Change.HEADER_VALUES
    return None


def _is_about_upgrade(rules: str, request: Request) -> bool:
    return "'Upgrade'" in rules and bool(request.values("upgrade"))
