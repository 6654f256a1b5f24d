"""The three questions that ``lictor why`` answers: about two services, a URL, and the ingress routes to a service."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

import msgspec

from node.backend.fairness.subtasks import gather
from node.backend.protocol.reports import AgentProbeRequest
from node.backend.selection.gateways import certificate_statuses_of
from node.observability.diagnosis import ingress
from node.observability.diagnosis.catalog import paths as codes
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.collector.ends import End
from node.observability.diagnosis.collector.focus import Question
from node.observability.diagnosis.collector.mesh import collect_mesh, with_probes
from node.observability.diagnosis.collector.path import PathCollector
from node.observability.diagnosis.declared import DeclaredListener, object_id
from node.observability.diagnosis.engine import Diagnosis
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import (
    CAUSES,
    FAILING,
    NOTHING,
    WORKING,
    Finding,
    ObjectState,
    Reason,
    Step,
)
from node.observability.diagnosis.ingress import Url
from node.observability.diagnosis.objects import object_states
from node.observability.diagnosis.rules.instances import exhaustion
from node.observability.diagnosis.rules.paths import blockers, proxies_of
from node.observability.diagnosis.sliced import diagnose
from node.observability.diagnosis.why import (
    Answer,
    at_gateway,
    authorizers,
    conclusion,
    explain,
    objects_on,
    reason_for,
)
from raftstate.entries.affected import Entries
from raftstate.entries.certificate_status import CertificateStatus, referenced_certificates
from raftstate.entries.ingress_paths import IngressPath
from raftstate.entries.kinds.http_route import HTTP_ROUTE
from raftstate.entries.kinds.jwt_provider import JWT_PROVIDER
from raftstate.model.proxy.aliases import GATEWAY_EXCEPTION
from raftstate.model.proxy.plan import Plan
from raftstate.model.proxy.sidecar import PROBE_TARGETS_MAX
from raftstate.model.rows.ports import split_port_reference
from raftstate.model.values.listener_name import listener_service

_REPORTED_CAUSES = ("port", "app", "unclear", "sidecar")
"""The causes that a current report from the agents may explain better."""
_REQUEST_CAUSES = ("errors", "denied", "token", "timeout")
"""A listener that fails for one of these causes may still serve other requests."""


async def explain_calls(
    collector: Collector, source: End, destination: End, request: tuple[str, str] | None, no_leader: str = ""
) -> Answer:
    """Explain the calls from one service or instance to another, or one request (a method and a path) among them.

    ``no_leader`` is as for `collect_mesh`.
    """
    path = await PathCollector(collector, source, destination, request).collect()
    if (first := next(blockers(Evidence(), path), None)) is None or first.cause in _REPORTED_CAUSES:
        await collector.view.refresh()
    called = sorted(path.called_services)
    question = Question((path.source, path.verdict.service, *called))
    evidence, _ = await collect_mesh(collector, no_leader, on_path=called, question=question)
    callers = proxies_of(evidence, [caller for caller in path.callers if caller.is_running])
    probes = {} if first else await collector.probe_upstreams(callers, path.destination)
    diagnosis = await diagnose(replace(evidence, upstream_probes=probes), with_problems=False)
    answer = explain(diagnosis, path)
    if answer.reason.cause == "errors" and evidence.is_complete:  # the cause may be further upstream
        evidence = await with_probes(collector, evidence)
        answer = explain(await diagnose(evidence, with_problems=False), path)
    return await _with_external_authz(collector, diagnosis, answer)


async def _with_external_authz(collector: Collector, diagnosis: Diagnosis, answer: Answer) -> Answer:
    """Test the calls to the destination's authorization servers, which probes of the destination do not make."""
    servers = [(service, server) for service, server in authorizers(diagnosis, answer.path) if server.service]
    if not servers or next(blockers(diagnosis.evidence, answer.path), None) is not None:
        return answer
    for service, server in servers:
        path = await PathCollector(collector, End(service), End(server.service), None).collect()
        finding = next(blockers(diagnosis.evidence, path), None)
        if finding is not None and finding.cause != "hidden":
            reason = reason_for(diagnosis, finding, path)
            text = f"{server.description} is failing: {reason.text}"
            return Answer(answer.path, msgspec.structs.replace(reason, text=text))
    return answer


@dataclass
class IngressInquiry:
    """Explains the requests of external clients, from one diagnosis of the mesh."""

    collector: Collector
    diagnosis: Diagnosis
    called: dict[str, set[str]] = field(default_factory=dict)
    """By gateway: the services behind it that were examined, and that nothing blocks."""

    @classmethod
    async def start(cls, collector: Collector) -> IngressInquiry:
        """Wait for current reports, and diagnose the mesh."""
        await collector.view.refresh()
        evidence, _ = await collect_mesh(collector, probe=True)
        return cls(collector, await diagnose(evidence, with_problems=False))

    @cached_property
    def states(self) -> Mapping[str, ObjectState]:
        """The declared objects by ID."""
        return object_states(self.diagnosis)

    async def behind(
        self, gateway: str, service: str, request: tuple[str, str] | None = None, sent: str = ""
    ) -> Answer:
        """Explain the calls from a gateway to a service. ``sent``: the request's target before any rewrite."""
        name, port = split_port_reference(service)
        collector = PathCollector(self.collector, End(gateway), End(name, port=port), request)
        answer = explain(self.diagnosis, await collector.collect(includes_clients=False, sent_target=sent))
        if answer.called:
            self.called.setdefault(gateway, set()).update(answer.called)
        return await _with_external_authz(self.collector, self.diagnosis, answer)

    def reason(self, finding: Finding | ObjectState) -> Reason:
        """Describe a finding, or why an object does not work."""
        if isinstance(finding, Finding):
            return reason_for(self.diagnosis, finding)
        cause = finding.cause if finding.cause in CAUSES else "unclear"
        return Reason(cause, finding.text, finding.remedy, objects=(finding.because or finding.id,))

    async def explain_routes(
        self, routes: Sequence[IngressPath], entries: Entries
    ) -> list[tuple[Reason, tuple[str, ...]]]:
        """Return what blocks each route, and the gates on it."""
        pairs = list(
            dict.fromkeys(
                (item.gateway, name) for item in routes for name in (item.backend, item.auth_service) if name
            )
        )
        answers = dict(zip(pairs, await gather(*(self.behind(*pair) for pair in pairs)), strict=True))
        orders = await certificate_statuses_of(self.collector.unfiltered, entries)
        not_issued = {order.name: order for order in orders if not order.is_served}
        results = {}
        keys = [(item.gateway, item.listener, item.route, item.backend, item.auth_service) for item in routes]
        for key, route in dict(zip(keys, routes, strict=True)).items():
            backend = answers[route.gateway, route.backend]
            auth = answers.get((route.gateway, route.auth_service))
            reason = next(
                self._route_faults(route, entries, not_issued, backend.reason, auth.reason if auth else None),
                backend.reason,
            )
            results[key] = reason, (*ingress.route_gates(entries, *key[:3], route.service), *backend.gates)
        return [results[key] for key in keys]

    def _route_faults(
        self,
        route: IngressPath,
        entries: Entries,
        not_issued: Mapping[str, CertificateStatus],
        backend: Reason,
        auth: Reason | None,
    ) -> Iterator[Reason]:
        gateway = route.gateway
        listener = route.listener
        if route.missing_certificates:
            yield self.reason(
                codes.CERTIFICATES_MISSING(
                    service=gateway, listener=listener, names=", ".join(route.missing_certificates)
                )
            )
        for order in filter(None, map(not_issued.get, referenced_certificates(entries, gateway, listener))):
            yield self.reason(
                codes.CERTIFICATE_AWAITED(
                    service=gateway, listener=listener, name=order.name, status=order.text, fix=order.remedy
                )
            )
        if auth is not None and auth.cause != NOTHING and backend.cause in (NOTHING, "errors"):
            yield _of_auth_service(route.auth_service, auth)
        if backend.cause != NOTHING:
            yield backend
        for id, causes in zip(objects_on(route), (("port", "certificate"), ("certificate",)), strict=True):
            if (state := self.states.get(id)) is not None and state.state == FAILING and state.cause in causes:
                yield self.reason(state)
        yield from map(self.reason, at_gateway(self.diagnosis, gateway, objects_on(route)))

    async def explain_url(self, url: Url, method: str) -> tuple[list[Step], Reason]:
        """Return the stages that a request passes, and what stops it. Its host is never resolved or dialed.

        If several gateways match the URL, a working gateway is preferred.
        """
        results = []
        for listener in ingress.listeners_for(url, self.diagnosis.evidence.declared.listeners.values()):
            trace = UrlTrace(self, url, method, listener)
            results.append((trace.steps, await trace.connect() or await trace.route()))
        if not results:
            return [], self.reason(
                codes.URL_NO_LISTENER(scheme="HTTPS" if url.is_tls else "HTTP", host=url.host, port=url.port)
            )
        return min(results, key=lambda item: (item[1].cause != NOTHING, -len(item[0])))


def _of_auth_service(service: str, reason: Reason) -> Reason:
    return msgspec.structs.replace(reason, text=f"the authentication service {service} is failing: {reason.text}")


@dataclass
class UrlTrace:
    """Follows one request through a listener, and records the stages that it passes."""

    inquiry: IngressInquiry
    url: Url
    method: str
    listener: DeclaredListener
    steps: list[Step] = field(default_factory=list)

    async def connect(self) -> Reason | None:
        """Return what stops the request before it is routed."""
        inquiry = self.inquiry
        url = self.url
        listener = self.listener
        evidence = inquiry.diagnosis.evidence
        name = listener.gateway[1]
        gateway = inquiry.states[object_id(*listener.gateway)]
        state = inquiry.states[listener.id]
        if finding := exhaustion(evidence.traffic.proxies_of(name)):
            return inquiry.reason(finding)
        if gateway.state != WORKING:
            return inquiry.reason(gateway)
        if state.state != WORKING and not state.because and state.cause not in _REQUEST_CAUSES:
            return inquiry.reason(state)
        self.steps.append(Step("listener", f"{listener.name} of the gateway {name}, port {url.port}"))
        if listener.certificates:
            known = evidence.declared.certificates
            id = ingress.certificate_for(
                url, {id: known[id].hosts if id in known else None for id in listener.certificates}
            )
            if not id:
                return inquiry.reason(codes.URL_NO_CERTIFICATE(listener=listener.name, host=url.host))
            if (certificate := inquiry.states[id]).state != WORKING:
                return inquiry.reason(certificate)
            self.steps.append(Step("certificate", f"{certificate.kind} {certificate.name}: {certificate.text}"))
        finding = await self._handshakes(name) or next(at_gateway(inquiry.diagnosis, name, [listener.id]), None)
        return inquiry.reason(finding) if finding else None

    async def _handshakes(self, gateway: str) -> Finding | None:
        """Perform a handshake with each running instance of the gateway. Return the first failure."""
        name = self.listener.name
        host = self.url.host
        usable = [item for item in self.inquiry.diagnosis.evidence.statuses_of(gateway) if item.is_usable]
        instances = usable[:PROBE_TARGETS_MAX]
        requests = (
            AgentProbeRequest(item.node, gateway, item.id, (), listeners=(name,), host=host) for item in instances
        )
        replies = await gather(*map(self.inquiry.collector.probe, requests))
        for item, results in zip(instances, replies, strict=True):
            if not results or not results[0].text:
                reason = "it is not connected to its agent or is being reconfigured, or the agent ran no test"
                self.steps.append(Step("handshake", f"{item.display_name} is not tested: {reason}"))
            elif (result := results[0]).cause:
                by_cause = {"certificate": codes.URL_WRONG_CERTIFICATE, "route": codes.URL_WRONG_LISTENER}
                return by_cause.get(result.cause, codes.URL_HANDSHAKE_FAILED)(
                    node=item.node,
                    id=item.id,
                    instance=item.display_name,
                    listener=name,
                    host=host,
                    address=result.address,
                    error=result.text,
                )
            else:
                self.steps.append(Step("handshake", f"{item.display_name}, at {result.address}: {result.text}"))
        return None

    async def route(self) -> Reason:
        """Return what stops the request at its rule or behind it, or else what was verified."""
        inquiry = self.inquiry
        url = self.url
        method = self.method
        gateway = self.listener.gateway[1]
        params = {
            "service": listener_service(gateway, self.listener.spec.name),
            "datacenter": inquiry.collector.datacenter,
        }
        plan = (await inquiry.collector.unfiltered.query("gateway.plan", params)).decode(Plan)
        request = f"{method} {url.host}{url.target}"
        exact = ingress.rule_for(url, method, plan)
        if (matched := exact or ingress.rule_for(url, method, ingress.without_header_matches(plan))) is None:
            return inquiry.reason(codes.URL_NO_RULE(service=gateway, request=request))
        route, number, rule, match, alias_of, has_conflict = matched
        gates = [
            *ingress.connection_gates(inquiry.diagnosis.evidence.entries, gateway, self.listener.name),
            *ingress.rule_gates(rule, plan),
        ]
        if exact is None:
            names = {item.name for one in plan.http_routes[route].rules[number - 1].matches for item in one.header}
            gates.append(f"a match on the header {' or '.join(sorted(names))} (other requests get a 404)")
        self.steps += (
            Step("rule", f"number {number} of the route {route}"),
            Step("filters", ", ".join(dict.fromkeys((*gates, *ingress.filters_of(rule, plan)))) or "none"),
        )
        self.steps += (Step("spelling", f"restricted by {item}: {GATEWAY_EXCEPTION}") for item in alias_of)
        if has_conflict or (alias_of and not rule.backends):
            answer_text = "400, because their access rules conflict" if has_conflict else "404"
            return inquiry.reason(codes.URL_OTHER_SPELLING(request=request, rule=alias_of[0], answer=answer_text))
        backends = [item for item in rule.backends if item.weight]
        if rule.action.redirect is not None or (backends and all(item.redirect is not None for item in backends)):
            return Reason(NOTHING, "the gateway responds with a redirect")
        jwt = plan.jwt if rule.listener_jwt else rule.action.jwt
        providers = [
            inquiry.states.get(object_id(JWT_PROVIDER.name, ref.name)) for ref in (jwt.providers if jwt else ())
        ]
        broken = [item for item in providers if item and item.state == FAILING]
        if broken and len(broken) == len(providers):
            return Reason("token", broken[0].text, broken[0].remedy)
        if (auth := rule.action.forward_auth) is not None:
            answer = await inquiry.behind(gateway, auth.service, ("GET", auth.path), auth.path)
            if answer.reason.cause != NOTHING:
                return _of_auth_service(auth.service, answer.reason)
        if not rule.backends:
            return inquiry.reason(codes.URL_NO_SERVICE(number=number, route=route))
        other_failure = ""
        for backend in [item for item in backends if item.redirect is None]:
            if (target := ingress.forwarded_target(url, rule, match, backend)) is None:
                return inquiry.reason(codes.URL_ESCAPES_PREFIX(service=gateway))
            answer = await inquiry.behind(gateway, backend.service, (method, target), url.target)
            if answer.path.verdict.allowed:
                self.steps.append(Step("intention", answer.path.verdict.intention or "allowed by default"))
            if answer.reason.cause != NOTHING:
                return answer.reason
            gates = [*gates, *answer.gates]
            other_failure = other_failure or answer.other_failure
            self.steps.append(
                Step(
                    "instances", f"{backend.service}: {', '.join(item.display_name for item in answer.path.callees)}"
                )
            )
        for finding in at_gateway(inquiry.diagnosis, gateway, [object_id(HTTP_ROUTE.name, route)]):
            if finding.cause == "errors":
                return inquiry.reason(finding)
        if (state := inquiry.states.get(self.listener.id)) and state.state != WORKING and not state.because:
            other_failure = other_failure or state.text
        return Reason(NOTHING, conclusion(request, gates, other_failure))
