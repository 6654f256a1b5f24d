"""``GET /v1/mesh/status``: a summary of the mesh and its problems, worst first (Lictor extension)."""

import asyncio
import time
from collections.abc import Mapping, Sequence

from aiohttp import web

from node.api.http.endpoints.exposition import Sample, gauge_lines
from node.api.http.reads.shared_datacenters import shared_services
from node.api.http.requests.context import Context
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.respond import filtered_by_acls, json_response
from node.backend.fairness.subtasks import subtask
from node.errors import NoLeader
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.collector.changes import recent_entries
from node.observability.diagnosis.collector.focus import WHOLE_MESH, Question
from node.observability.diagnosis.collector.mesh import collect_mesh, with_links
from node.observability.diagnosis.engine import Diagnosis
from node.observability.diagnosis.events import SELECTOR, finding_events
from node.observability.diagnosis.findings import FINDING_METRIC, HEALTHY_METRIC, STOPPED, FindingEvent
from node.observability.diagnosis.objects import object_states
from node.observability.diagnosis.sliced import diagnose
from node.observability.liveness.roster import lost_quorum

LEADER_POLL_S = 0.5
"""How often a request in progress checks that there is still a leader."""
_ABOUT_ALL = frozenset({"fresh", "objects", "events", "format"})
HELP_TEXTS = {
    HEALTHY_METRIC: "1 if the whole mesh was verified and has no problem.",
    FINDING_METRIC: "1 for each problem and warning of lictor status.",
}


def collector_of(ctx: Context) -> Collector:
    """Return the collector for a request."""

    async def shared() -> tuple[Mapping[str, frozenset[str]], Sequence[str]]:
        services = await shared_services(ctx)
        return services.results, list(services.unchecked)

    fallback = None if ctx.is_remote else ctx.options.consul_fallback
    return Collector(
        ctx.backend, ctx.unfiltered, ctx.mesh, ctx.reader, ctx.agent, ctx.datacenter, ctx.is_remote,
        ctx.default_allow, shared, None if fallback is None else fallback.errors,
    )  # fmt: skip


async def status(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Counts of servers, agents, services and sidecars, and current problems. Works without a leader.

    ``?fresh`` waits for current reports from the sidecars, and probes ports. ``?objects`` adds the state
    of every declared object. ``?events`` adds when each finding began and ended. ``?format=prometheus`` returns
    the findings as gauges. ``?service`` examines and lists only the problems of that service and of its calls.
    """
    if "service" in request.query and (not request.query["service"] or _ABOUT_ALL & request.query.keys()):
        raise BadRequest(f"service needs a name, and cannot be combined with {', '.join(sorted(_ABOUT_ALL))}")
    collector = collector_of(ctx)
    no_leader = await lost_quorum(ctx.unfiltered)
    if not no_leader:
        # Poll the quorum meanwhile: if the leader is lost, these reads would wait for an election that may never end.
        response = subtask(_status(collector, request, ""))
        try:
            while not no_leader:
                await asyncio.wait([response], timeout=LEADER_POLL_S)
                if response.done() and not isinstance(response.exception(), NoLeader):
                    return response.result()
                no_leader = await lost_quorum(ctx.unfiltered)
                if response.done() and not no_leader:
                    return response.result()
        finally:
            response.cancel()
    return await _status(collector, request, no_leader)


async def _status(collector: Collector, request: web.Request, no_leader: str) -> web.StreamResponse:
    wants_fresh = "fresh" in request.query
    if wants_fresh and not no_leader and not collector.view.is_fresh:
        # Old reports are enough to show an outage, but not that there is none, or why a proxy is down.
        evidence, _ = await collect_mesh(collector)
        problems = (await diagnose(evidence)).problems
        if not any(item.level == STOPPED and item.callers and item.cause != "sidecar" for item in problems):
            await collector.view.refresh()
    service = request.query.get("service", "")
    question = Question([service], with_upstreams=True) if service else WHOLE_MESH
    evidence, census = await collect_mesh(collector, no_leader, probe=wants_fresh, question=question)
    evidence = await with_links(collector, evidence)
    diagnosis = await diagnose(evidence)
    headers = filtered_by_acls(census.is_filtered)
    if request.query.get("format") == "prometheus":
        return web.Response(text=_gauges(diagnosis), headers=headers)
    body = {
        "Servers": census.servers,
        "Agents": census.agents,
        "Services": census.services,
        "Sidecars": len(evidence.traffic.proxies),
        "ExternalNodes": census.external_nodes,
        "Troubles": diagnosis.problems,
        "Healthy": diagnosis.is_healthy,
        "Unverified": diagnosis.unverified,
        "UnverifiedCalls": diagnosis.unverified_calls,
        "Restricted": not (
            collector.sees_everything and collector.may_read("operator") and collector.may_read("acl")
        ),
        "Outage": evidence.liveness.outage,
        "Notes": diagnosis.notes,
        "Objects": list(object_states(diagnosis).values()) if "objects" in request.query else (),
        "Events": await _events(collector, diagnosis) if "events" in request.query else (),
        "Datacenters": evidence.datacenters.rows() if evidence.datacenters is not None else (),
        "Peerings": evidence.peerings.rows(),
        "CertificateRenewal": evidence.renewal,
        "DefaultIntentionPolicy": "allow" if collector.default_allow else "deny",
    }
    if service:
        own = [item for item in diagnosis.problems if service in (item.service, item.source)]
        body |= {"Troubles": own, "Healthy": False, "Notes": ()}
    if evidence.migration is not None:
        body["Migration"] = evidence.migration
    if evidence.probed_servers:
        body["ProbedServers"] = evidence.probed_servers
    if evidence.unprobed_nodes:
        body["UnprobedNodes"] = sorted(evidence.unprobed_nodes)
    if evidence.upgrade is not None:
        body["Upgrade"] = evidence.upgrade
    return json_response(body, headers=headers)


async def _events(collector: Collector, diagnosis: Diagnosis) -> list[FindingEvent]:
    return finding_events(diagnosis.problems_and_notes, await recent_entries(collector, SELECTOR), time.time())


def _gauges(diagnosis: Diagnosis) -> str:
    names = ("code", "severity", "service", "source", "node", "object")
    series = dict.fromkeys(tuple((name, getattr(item, name)) for name in names) for item in diagnosis.problems)
    samples = [
        Sample(HEALTHY_METRIC, diagnosis.is_healthy),
        *(Sample(FINDING_METRIC, 1, labels) for labels in series),
    ]
    return "".join(f"{line}\n" for line in gauge_lines(HELP_TEXTS, samples))
