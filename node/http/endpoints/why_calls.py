"""Diagnoses the calls between two services, from their facts and from the failures that proxies report."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from node.diagnosis.call_facts import Facts
from node.diagnosis.evidence import ProxyState, proxies_of
from node.diagnosis.failures import concerns, failures, notes, sustained_streaks
from node.diagnosis.gates import limit_gates, route_gates
from node.diagnosis.instance_status import Reason
from node.diagnosis.mesh_gateways import cut_off_from
from node.diagnosis.paths import objects_on, problem_at, problem_between
from node.diagnosis.problems import Problem, envoy_services
from node.diagnosis.redirection import blocked_by_rules, unverified_redirection
from node.diagnosis.resources import exhaustion
from node.diagnosis.routing import Routing
from node.diagnosis.services import blocked_by_config, blocked_upstream
from node.diagnosis.why import explain, first_problem
from node.http.context import Context
from node.http.endpoints.gateways import ingress_routes_to
from node.http.endpoints.mesh_status import report_of
from node.http.endpoints.why_facts import FactCollector
from node.http.evidence import probe_upstreams
from node.queries.gateways import entries_of, entries_with_indexes
from raftstate.model.observations import INBOUND, FailureStreak

_PROBE_CAUSES = ("port", "app", "unclear")
"""The causes of failed probes that a current report from the proxies may explain better."""


async def diagnose_calls(
    ctx: Context,
    source: tuple[str, str],
    destination: tuple[str, str],
    request_line: tuple[str, str] | None,
    *,
    include_jwt: bool = True,
    sent_target: str = "",
    problems: Sequence[Problem] | None = None,
) -> tuple[Facts, Reason]:
    """Return the facts about the calls, and the first problem that blocks them.

    ``source`` and ``destination``: a service and, optionally, one of its instances. ``request_line``: method and
    path. ``include_jwt``: whether recent requests without a valid JWT count as a problem. ``sent_target``: the
    request's target before a gateway's route rewrites it. ``problems``: those of ``lictor status``, if the caller
    has just refreshed them.
    """
    collector = FactCollector(ctx, source, destination, request_line)
    facts = await collector.facts()
    reason = first_problem(facts)
    if problems is None and (reason is None or reason.cause in _PROBE_CAUSES):
        await ctx.mesh.refresh()
    facts = await collector.with_calls(facts, include_jwt=include_jwt)
    callers = await _caller_proxies(ctx, facts)
    reason = (
        blocked_by_rules(callers, facts.destination)
        or await _exhausted_proxy(ctx, facts)
        or blocked_by_config(proxies_of((await ctx.mesh.read())[1]), facts)
    )
    if reason is not None:
        return facts, reason
    reason, (method, path) = first_problem(facts), request_line or ("", "")
    if reason is None or reason.cause == "errors":
        failure, elsewhere = await _proxy_failure(
            ctx, facts, is_failing=reason is not None, method=method, target=sent_target or path
        )
        facts, reason = msgspec.structs.replace(facts, other_failure=elsewhere), failure or reason
        reason = await _blocked_upstream(ctx, facts) or reason
    if reason is not None:
        return facts, await _with_routing(ctx, facts, reason, request_line, sent_target)
    facts = msgspec.structs.replace(facts, gates=await _gates(ctx, facts, include_routes=include_jwt))
    if cluster := facts.callers[0].cluster:  # only the caller's cluster knows whether the calls use gateways
        cut_off = cut_off_from(cluster, proxies_of((await ctx.mesh.read())[1]))
        facts = msgspec.structs.replace(facts, other_failure=facts.other_failure or cut_off)
    if problems is None:
        problems = (await report_of(ctx, probe=False)).problems
    reason = await _reported_between(ctx, facts, problems, method, sent_target or path, path)
    if reason is None and facts.is_gateway and include_jwt:
        reason = await _reported_at_gateway(ctx, facts, problems)
    return facts, reason or explain(facts)


async def _caller_proxies(ctx: Context, facts: Facts) -> list[ProxyState]:
    callers = {(item.node, item.id) for item in facts.callers}
    return [item for item in proxies_of((await ctx.mesh.read())[1]) if (item.node, item.instance) in callers]


async def _exhausted_proxy(ctx: Context, facts: Facts) -> Reason | None:
    """Return a problem if a proxy at either end has run out of a resource. Probes and checks then mislead."""
    instances = {item.id for item in (*facts.callers, *facts.callees)}
    return exhaustion(item for item in proxies_of((await ctx.mesh.read())[1]) if item.instance in instances)


async def _gates(ctx: Context, facts: Facts, *, include_routes: bool) -> tuple[str, ...]:
    """Return the gates between two services. ``include_routes``: also those of a gateway's listeners and routes."""
    entries, verdict = await entries_of(ctx.unfiltered), facts.verdict
    gates: list[str] = []
    callers = await _caller_proxies(ctx, facts)
    if facts.is_gateway and include_routes:
        paths = await ingress_routes_to(ctx, facts.destination, entries)
        for key in dict.fromkeys(
            (path.listener, path.route, path.service) for path in paths if path.gateway == facts.source
        ):
            gates += route_gates(entries, facts.source, *key)
    if verdict.needs_token and not verdict.audited:
        gates.append(f"JWT in intention {verdict.intention}")
    elif verdict.by_request and not facts.request and not verdict.audited:
        gates.append(f"permissions of intention {verdict.intention}")
    if any(proxy.redirection for proxy in callers):
        is_unchecked = bool(unverified_redirection(callers))
        gates.append("the redirection rules" if is_unchecked else "that the app runs as a redirected user or cgroup")
    limited = [facts.source] if facts.is_gateway else []
    return (*gates, *limit_gates(entries, *limited, *(facts.routed_to or [facts.destination])))


async def _reported_between(
    ctx: Context, facts: Facts, problems: Sequence[Problem], method: str, sent_target: str, target: str
) -> Reason | None:
    """Return a problem that ``lictor status`` reports for these calls.

    For one request, it counts only if similar requests fail. Otherwise it may be on any of the router's routes.
    """
    services = {facts.destination, *facts.routed_to}
    entries, traffic = await entries_of(ctx.backend), (await ctx.mesh.read())[1]
    if not target:
        return problem_between(
            problems, facts.source, services | Routing(entries, {}).reachable("", [facts.destination])
        )
    failing = failures(_streaks(facts, traffic), traffic["Pairs"], entries, time.time(), envoy_services(traffic))
    streaks = (item.streak for item in failing)
    if any(concerns(item, method, target if item.direction == INBOUND else sent_target) for item in streaks):
        return problem_between(problems, facts.source, services)
    return None


async def _reported_at_gateway(ctx: Context, facts: Facts, problems: Sequence[Problem]) -> Reason | None:
    """Return a problem with the listeners, routes and authentication services in front of the destination."""
    paths = await ingress_routes_to(ctx, facts.destination, await entries_of(ctx.unfiltered))
    paths = [path for path in paths if path.gateway == facts.source]
    objects = {id for path in paths for id in objects_on(path)}
    auth_services = {path.auth_service for path in paths if path.auth_service}
    return problem_at(problems, facts.source, objects) or problem_between(problems, facts.source, auth_services)


async def _with_routing(
    ctx: Context, facts: Facts, reason: Reason, request: tuple[str, str] | None, sent_target: str
) -> Reason:
    """Annotate a problem with the configuration entries that route the calls."""
    if not facts.callers or not facts.has_upstream or reason.cause == "limited":
        return reason
    routing, service = Routing(*await entries_with_indexes(ctx.backend)), (*facts.routed_to, facts.destination)[0]
    path = routing.path(facts.source, [facts.destination], service)
    streaks = _streaks(facts, (await ctx.mesh.read())[1])
    return Reason(reason.cause, *routing.annotate(path, service, reason, streaks, request, sent_target))


def _streaks(facts: Facts, traffic: Mapping[str, Any]) -> list[FailureStreak]:
    services = facts.called_services
    streaks = sustained_streaks(proxies_of(traffic))
    return [item for item in streaks if item.source == facts.source and item.destination in services]


async def _blocked_upstream(ctx: Context, facts: Facts) -> Reason | None:
    """Return a problem if the port of a caller's upstream for the destination accepts no connections."""
    callers = {(caller.node, caller.id) for caller in facts.callers if not caller.agent}
    proxies = [item for item in proxies_of((await ctx.mesh.read())[1]) if (item.node, item.instance) in callers]
    probes = await probe_upstreams(ctx, proxies, facts.destination)
    return next((blocked_upstream(key, probes[key]) for key in sorted(probes) if probes[key].cause), None)


async def _proxy_failure(
    ctx: Context, facts: Facts, *, is_failing: bool, method: str, target: str
) -> tuple[Reason | None, str]:
    """Return a sustained call failure that neither the probes nor the destination's counters explain.

    If there is none for ``target``, also return a description of other calls that fail between the two services.
    """
    traffic = (await ctx.mesh.read())[1]
    streaks = _streaks(facts, traffic)
    entries = await entries_of(ctx.backend) if streaks else {}
    elsewhere = ""
    for failure in failures(streaks, traffic["Pairs"], entries, time.time(), envoy_services(traffic)):
        streak, problem = failure.streak, failure.problem
        is_other = target and streak.direction != INBOUND and not concerns(streak, method, target)
        if is_other or not (
            problem.cause in ("timeout", "limited") or streak.entry or not (failure.is_counted or is_failing)
        ):
            elsewhere = problem.text if streak.is_regression else elsewhere or problem.text
            continue
        remedy = f"check the log of the sidecar of {facts.source}" if problem.cause == "failures" else ""
        cause = problem.cause if problem.cause in ("denied", "token", "limited") else "errors"
        return Reason(cause, problem.text, remedy or problem.remedy), ""
    return None, elsewhere or next(notes(streaks, entries), "")
