"""Explains one request to a gateway, for ``GET /v1/mesh/why?url=``. The URL's host is never resolved or dialled."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Awaitable, Callable, Mapping, Sequence

from node.diagnosis.call_facts import Facts
from node.diagnosis.evidence import proxies_of
from node.diagnosis.gates import connection_gates, rule_gates
from node.diagnosis.instance_status import Reason
from node.diagnosis.objects import WORKING, ObjectState, object_id
from node.diagnosis.paths import problem_at
from node.diagnosis.problems import Problem
from node.diagnosis.report import Report
from node.diagnosis.request import (
    Step,
    Url,
    broken_provider,
    certificate_for,
    filters_of,
    forwarded_target,
    listeners_for,
    rule_for,
    without_header_matches,
)
from node.diagnosis.resources import exhaustion
from node.diagnosis.why import CAUSES, NOTHING, conclusion
from node.http.context import Context
from node.http.evidence import run_probes
from node.protocol.reports import AgentProbeRequest
from node.queries.gateways import entries_of
from raftstate.chain.kinds.http_route import HTTP_ROUTE
from raftstate.chain.listener_name import listener_service
from raftstate.model.plan import Plan
from raftstate.model.sidecar import PROBE_TARGETS_MAX

Explain = Callable[[str, str, tuple[str, str], str], Awaitable[tuple[Facts, Reason]]]
"""Diagnoses the calls from a gateway to a service, given the forwarded method and target, and the sent target."""
_REQUEST_CAUSES = ("errors", "denied", "token", "timeout")
"""A listener that fails for one of these causes may still serve other requests."""


async def explain_url(
    ctx: Context, url: Url, method: str, report: Report, explain: Explain
) -> tuple[list[Step], Reason]:
    """Return the stages that a request passes, and what stops it.

    If several gateways match the URL, a working gateway is preferred.
    """
    states = {item.id: item for item in report.objects}
    proxies = proxies_of((await ctx.mesh.read())[1])
    by_gateway = {item.parents[0]: item for item in reversed(listeners_for(url, states.values()))}
    entries = await entries_of(ctx.unfiltered)
    traces = []
    for listener in by_gateway.values():
        steps: list[Step] = []
        gateway = states[listener.parents[0]].name
        gates = list(connection_gates(entries, gateway, listener.name))
        reason = exhaustion(proxy for proxy in proxies if proxy.service == gateway) or await _trace_request(
            ctx, url, method, listener, states, steps, explain, gates, report.problems
        )
        traces.append((steps, reason))
    if not traces:
        text = f"no gateway has an {'HTTPS' if url.is_tls else 'HTTP'} listener for {url.host} on port {url.port}"
        return [], Reason("port", text, "to see the listeners: lictor status -all")
    return min(traces, key=lambda item: (item[1].cause != NOTHING, -len(item[0])))


async def _trace_request(
    ctx: Context,
    url: Url,
    method: str,
    listener: ObjectState,
    states: Mapping[str, ObjectState],
    steps: list[Step],
    explain: Explain,
    listener_gates: Sequence[str] = (),
    problems: Sequence[Problem] = (),
) -> Reason:
    """Append each stage that the request passes to ``steps``, and return what stops it."""
    gateway = states[listener.parents[0]]
    is_broken = listener.state != WORKING and not listener.because
    if gateway.state != WORKING or (is_broken and listener.cause not in _REQUEST_CAUSES):
        return _reason(gateway if gateway.state != WORKING else listener)
    steps.append(Step("listener", f"{listener.name} of the gateway {gateway.name}, port {url.port}"))
    if ids := listener.details["Certificates"]:
        certificate = certificate_for(url, (states[id] for id in ids))
        if certificate is None:
            text = f"no certificate of listener {listener.name} is valid for {url.host}"
            return Reason("certificate", text, f"add a certificate for {url.host} to the listener")
        if certificate.state != WORKING:
            return _reason(certificate)
        steps.append(Step("certificate", f"{certificate.kind} {certificate.name}: {certificate.text}"))
    failure = await _handshakes(ctx, url, gateway, listener, steps)
    if (failure := failure or problem_at(problems, gateway.name, [listener.id])) is not None:
        return failure
    name = "" if listener.name == f"port {url.port}" else listener.name
    params = {"service": listener_service(gateway.name, name), "datacenter": ctx.datacenter}
    plan = (await ctx.unfiltered.query("gateway.plan", params)).decode(Plan)
    matched_rule = rule_for(url, method, plan)
    needs_headers = matched_rule is None
    if (matched_rule := matched_rule or rule_for(url, method, without_header_matches(plan))) is None:
        text = f"no rule matches {method} {url.host}{url.target}, so the gateway {gateway.name} responds with 404"
        return Reason("route", text, "check the routes' Parents, Hostnames and Matches: lictor status -all")
    route, number, rule, match = matched_rule
    gates, other_failure = [*listener_gates, *rule_gates(rule, plan)], ""
    if needs_headers:
        names = {item.name for one in plan.http_routes[route].rules[number - 1].matches for item in one.header}
        gates.append(f"a match on the header {' or '.join(sorted(names))} (other requests get a 404)")
    steps += (
        Step("rule", f"number {number} of the route {route}"),
        Step("filters", ", ".join(dict.fromkeys((*gates, *filters_of(rule, plan)))) or "none"),
    )
    backends = [item for item in rule.backends if item.weight]
    if rule.action.redirect is not None or (backends and all(item.redirect is not None for item in backends)):
        return Reason(NOTHING, "the gateway responds with a redirect")
    if (provider := broken_provider(rule, plan, states)) is not None:
        return Reason("token", provider.text, provider.remedy)
    if (auth := rule.action.forward_auth) is not None:
        _, reason = await explain(gateway.name, auth.service, ("GET", auth.path), auth.path)
        if reason.cause != NOTHING:
            text = f"the authentication service {auth.service} is failing: {reason.text}"
            return Reason(reason.cause, text, reason.remedy)
    if not rule.backends:
        return Reason("route", f"rule {number} of the route {route} has no service", "add one to its Services")
    for backend in [item for item in backends if item.redirect is None]:
        if (target := forwarded_target(url, rule, match, backend)) is None:
            text = f"the rewritten path escapes the route's prefix, so the gateway {gateway.name} responds with 400"
            return Reason("route", text, "send the path without .. segments")
        facts, reason = await explain(gateway.name, backend.service, (method, target), url.target)
        if facts.verdict.allowed:
            steps.append(Step("intention", facts.verdict.intention or "allowed by default"))
        if reason.cause != NOTHING:
            return reason
        gates, other_failure = [*gates, *facts.gates], other_failure or facts.other_failure
        steps.append(
            Step("instances", f"{backend.service}: {', '.join(callee.display_name for callee in facts.callees)}")
        )
    route_errors = (item for item in problems if item.cause == "errors")
    if (failure := problem_at(route_errors, gateway.name, [object_id(HTTP_ROUTE.name, route)])) is not None:
        return failure
    other_failure = other_failure or (listener.text if is_broken else "")
    return Reason(NOTHING, conclusion(f"{method} {url.host}{url.target}", gates, other_failure))


async def _handshakes(
    ctx: Context, url: Url, gateway: ObjectState, listener: ObjectState, steps: list[Step]
) -> Reason | None:
    """Perform a handshake with each running instance of the gateway. Return the first failure."""
    instances = [instance for instance in gateway.details["Instances"] if instance["Healthy"]][:PROBE_TARGETS_MAX]
    requests = [
        AgentProbeRequest(
            instance["Node"], gateway.name, instance["ID"], (), listeners=(listener.name,), host=url.host
        )
        for instance in instances
    ]
    replies = await asyncio.gather(*(run_probes(ctx, request) for request in requests))
    for request, results in zip(requests, replies, strict=True):
        where = f"{request.instance} on {request.node}"
        if not results or not results[0].text:
            reason = "it is not connected to its agent or is being reconfigured, or the agent ran no test"
            steps.append(Step("handshake", f"{where} is not tested: {reason}"))
        elif (result := results[0]).cause:
            text = f"listener {listener.name} of the gateway {where}, at {result.address}: {result.text}"
            if result.cause == "certificate":
                return Reason("certificate", text, f"give the listener a valid certificate for {url.host}")
            if result.cause == "route":
                return Reason("route", text, "check the Hostname of each listener on the port")
            return Reason(
                "port", text, f"check its log on {request.node}: lictor logs {shlex.quote(request.instance)}"
            )
        else:
            steps.append(Step("handshake", f"{where}, at {result.address}: {result.text}"))
    return None


def _reason(state: ObjectState) -> Reason:
    return Reason(state.cause if state.cause in CAUSES else "unclear", state.text, state.remedy)
