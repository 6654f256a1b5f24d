"""Recognizes the deliberate differences. Each excuses only a rejection, and never a request that arrives."""

from __future__ import annotations

from raftstate.entries.envoy_differences import Difference
from tests.support.proxy_comparison.mesh import ENVOY, Pairing
from tests.support.proxy_comparison.model import Model, is_unusual
from tests.support.proxy_comparison.wire import Outcome, Request


def excuse(model: Model, request: Request, pairing: Pairing, outcome: Outcome) -> Difference | None:
    """Return the row by which one proxy may reject a request that the other would forward."""
    if outcome.receivers:
        return None
    if outcome.status == 400 and is_unusual(request) and model.may_reject_rewrite(request):
        may_hide_from_regex = "%" in request.target.partition("?")[0] and "PathRegex" in repr(model.routes(request))
        if pairing.caller == ENVOY or may_hide_from_regex:
            return Difference.REWRITE_GUARD
    if pairing.callee != ENVOY:
        return None
    if outcome.status == 400 and request.values("trace_id"):
        return Difference.UNDERSCORES
    for fate in model.fates(request) if outcome.status in (401, 403) else ():
        rules = repr(model.intention(request.caller, fate.instance[:3]))
        if "Methods" in rules and request.values("x-http-method-override"):
            return Difference.METHOD_OVERRIDE
        if "[éè]" in rules and "%C3" in fate.request.target:
            return Difference.UNICODE
        if "'Regex" in rules and any(len(set(fate.request.values(name))) > 2 for name, _ in fate.request.headers):
            return Difference.MANY_VALUES
    return None
