"""Decides whether the intentions allow a path's calls."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from node.backend.selection.named_ports import app_ports
from node.backend.selection.proxy_settings import mode_of
from node.observability.diagnosis.advice import Calls, fix_for
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.collector.ends import Callees, End, defaults_of, instances_of, rows_of
from node.observability.diagnosis.collector.splits import Leg, active_targets
from node.observability.diagnosis.instances import InstanceStatus
from node.observability.diagnosis.path import Verdict
from proxy.authz import JwtVerifier, Policy, Request, compile_policy
from proxy.authz.client_cert import client_cert_header
from proxy.message.head import CLIENT_CERT, RequestView
from proxy.message.headers import Headers, headers_of
from raftstate.entries.affected import Entries
from raftstate.entries.kinds.mesh import normalization_of
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.settings import resolve_settings
from raftstate.model.proxy.sidecar import PROBE_TARGETS_MAX, AppPort
from raftstate.model.rows.intention import ALLOW_JWT, AUDIT, WILDCARD, Intention, without_jwt
from raftstate.model.rows.ports import default_port_name
from raftstate.model.values.clusters import peer_of
from raftstate.model.values.identity import Identity, SpiffeId
from raftstate.state.intentions import describe, sides_of


class Verdicts:
    """Applies the intentions to the calls from one end. ``port`` is empty for the destination's default port."""

    def __init__(
        self,
        collector: Collector,
        source: End,
        port: str,
        request: tuple[str, str] | None,
        entries: Entries,
        callees: Callees,
    ) -> None:
        self._collector = collector
        self._source = source
        self._port = port
        self._request_line = request
        self._entries = entries
        self._callees = callees

    async def decide(
        self, destination: str, splits: Sequence[Leg], callers: Sequence[InstanceStatus]
    ) -> tuple[str, Verdict]:
        """Return a caller's ID, and the verdict on its calls to the targets that are in use."""
        by_target = self._callees.by_target
        active = active_targets(splits, self._callees.statuses, by_target)
        keys = {key for target in active for key in by_target.get(target, ())}
        local = [callee for callee in self._callees.statuses if not callee.cluster and callee.key in keys]
        if keys and not local:  # the other cluster's intentions decide, and the probes reveal the result
            return "", Verdict()
        service = next((target.service for target in active if not target.cluster), destination)
        routed = next((split.request for split in splits if split.leads_to(service)), None)
        caller, verdict = await self._verdict_of_identities(service, callers, local, routed)
        if self._request_line is not None and verdict.allowed:
            for split in splits[1:]:
                verdict = await self._with_split(verdict, split, callers, local)
        return caller, verdict

    async def _with_split(
        self, verdict: Verdict, split: Leg, callers: Sequence[InstanceStatus], callees: Sequence[InstanceStatus]
    ) -> Verdict:
        """Return a further split's verdict on the request, if its permissions say more than ``verdict`` does."""
        for target in split.targets:
            if own := [item for item in callees if item.key in self._callees.by_target.get(target, ())]:
                _, other = await self._verdict_of_identities(target.service, callers, own, split.request)
                says_more = other.by_request and not (other.allowed and verdict.by_request)
                return other if verdict.allowed and says_more else verdict
        return verdict

    async def _verdict_of_identities(
        self,
        service: str,
        callers: Sequence[InstanceStatus],
        callees: Sequence[InstanceStatus],
        routed: RequestView | None,
    ) -> tuple[str, Verdict]:
        """Like `_verdict`. For a Kubernetes Service, it is the first denial by any identity of its pods."""
        by_identity: dict[str, list[InstanceStatus]] = {}
        for callee in callees:
            if (pod := self._callees.pods.get(callee.id)) is not None:
                by_identity.setdefault(pod.service, []).append(callee)
        if not by_identity:
            return await self._verdict(service, callers, callees, routed)
        for identity in by_identity:
            for row in await instances_of(self._collector, identity):
                if (pod := self._callees.pods.get(row.service.id)) is not None:
                    self._callees.called_ports[pod.service_id] = pod.port_name or default_port_name(row.service.ports)
        verdicts = [await self._verdict(identity, callers, pods, routed) for identity, pods in by_identity.items()]
        return min(verdicts, key=lambda item: item[1].allowed)

    async def _verdict(
        self,
        service: str,
        callers: Sequence[InstanceStatus],
        callees: Sequence[InstanceStatus],
        routed: RequestView | None,
    ) -> tuple[str, Verdict]:
        """Return a caller's ID and its verdict.

        Intentions may name individual instances, so the decision for an instance can differ from its service's. For a
        request, any denial counts. Otherwise any allow does, and the probes find the instances that deny the call.
        """
        working_callers = [item.id for item in callers if item.is_running] or [item.id for item in callers]
        cluster = self._source.cluster
        peer = peer_of(self._source.cluster)
        defaults = await defaults_of(self._collector, service)
        audited = not peer and mode_of(*defaults) == AUDIT
        if peer:
            every_row = await self._collector.peer_intentions(service, WILDCARD)
        else:
            every_row = await rows_of(
                self._collector,
                "intentions.match",
                list[Intention],
                by="destination",
                name=service,
                instance=WILDCARD,
            )
        every_row, unmatched = _without_unmatched(every_row, self._source.service, callers, callees)
        named_callers = {row.source_name for row in every_row if row.source_service}
        named_callees = {row.destination_name for row in every_row if row.destination_service}
        calls = Calls(every_row, self._collector.default_allow)
        verdicts: list[tuple[str, Verdict]] = []
        for callee in _representatives([item.id for item in callees], named_callees) or [""]:
            rows = [row for row in every_row if not row.destination_service or row.destination_name == callee]
            port = self._called_port(callee, *defaults)
            name = port.name if port is not None else self._callees.called_ports.get(callee, self._port)
            policy = self._policy(rows, name)
            tokenless_policy = self._policy(map(without_jwt, rows), name)
            for caller in _representatives(working_callers, named_callers) or [self._source.instance]:
                source = Identity(self._source.service, caller, cluster=cluster, peer=peer)
                decision = policy.decide(source, service, callee)
                takes_http = port is None or port.protocol in HTTP_PROTOCOLS
                on_tcp_port = bool(decision.permissions) and not takes_http
                request = self._request(source, service, routed)
                by_ports = not decision.allowed and decision.intention is not None and bool(decision.intention.ports)
                if decision.permissions and request is not None:
                    decision = policy.decide_request(source, service, callee, request)
                    needs_token = not tokenless_policy.decide_request(source, service, callee, request).allowed
                else:
                    needs_token = any(permission.action == ALLOW_JWT for permission in decision.permissions)
                call = calls.between(source, service, callee, name)
                verdict = Verdict(
                    allowed=decision.allowed and not on_tcp_port,
                    sides=sides_of(decision.intention) if decision.intention is not None else (),
                    by_request=bool(decision.permissions),
                    reason=decision.outcome,
                    needs_token=needs_token,
                    audited=audited,
                    service=service,
                    port=name,
                    by_ports=by_ports,
                    on_tcp_port=on_tcp_port,
                    call=replace(call, takes_http=takes_http, request=request),
                    unmatched=unmatched,
                )
                if verdict.allowed == (self._request_line is None):
                    return caller, _with_fix(verdict)
                verdicts.append((caller, verdict))
        caller, verdict = verdicts[0]
        return caller, _with_fix(verdict)

    def _request(self, source: Identity, service: str, routed: RequestView | None) -> Request | None:
        """Return the request in the question, as the destination's proxy gets it."""
        if self._request_line is None:
            return None
        request = Request.of(*self._request_line)
        if routed is not None:
            request = Request(routed.method_name, routed.target.decode("latin-1"), routed.headers)
        request.normalization = normalization_of(self._entries.get(("mesh", "mesh")))
        request.client_cert = self._client_cert(source, service)
        return request

    def _called_port(self, callee: str, defaults: Any, proxy_defaults: Any) -> AppPort | None:
        """Return the named port at which an instance gets the calls, if it has named ports."""
        if (proxy := self._callees.sidecars.get(callee)) is None or callee in self._callees.pods:
            return None
        protocol = resolve_settings(proxy.config, defaults, proxy_defaults).protocol or "tcp"
        name = self._callees.called_ports.get(callee) or self._port or default_port_name(proxy.local_service_ports)
        return next(
            (item for item in app_ports(proxy.local_service_ports, defaults, protocol) if item.name == name), None
        )

    def _client_cert(self, source: Identity, service: str) -> Headers:
        """Return what a sidecar's permissions see, except for the hash, and for another cluster's trust domain."""
        bundle = self._collector.agent.leaves.roots()
        domain = bundle.trust_domain if bundle else ""
        own = SpiffeId(domain, service, self._collector.datacenter)
        datacenter = own.datacenter if source.peer else source.cluster or own.datacenter
        caller = Identity(source.service, trust_domain=domain, datacenter=datacenter)
        return headers_of([(CLIENT_CERT, client_cert_header(caller, own.uri(), "0" * 64))])

    def _policy(self, rows: Iterable[Intention], port: str) -> Policy:
        return compile_policy(rows, self._collector.default_allow, JwtVerifier(assumes_valid=True), port)


def _with_fix(verdict: Verdict) -> Verdict:
    if verdict.allowed or verdict.call is None:
        return verdict
    return msgspec.structs.replace(verdict, fix=fix_for(verdict.call))


def _without_unmatched(
    rows: Sequence[Intention], source: str, callers: Sequence[InstanceStatus], callees: Sequence[InstanceStatus]
) -> tuple[list[Intention], tuple[str, ...]]:
    """Return the intentions that can match these instances, and why the others cannot."""
    sources = {item.id: item.unnamed for item in callers if item.unnamed}
    destinations = {item.id: item.unnamed for item in callees if item.unnamed}
    kept = []
    problems = []
    for row in rows:
        of_source = sources.get(row.source_name) if row.source_service == source else None
        if problem := of_source or (row.destination_service and destinations.get(row.destination_name)):
            problems.append(f"the intention {describe(row)} does not apply: {problem}")
        else:
            kept.append(row)
    return kept, tuple(problems)


def _representatives(ids: Sequence[str], named: Collection[str]) -> list[str]:
    """Return the first few instances, and all that intentions name. The others share a decision with one of those."""
    others = [id for id in ids if id not in named]
    chosen = {*others[:PROBE_TARGETS_MAX], *named}
    return [id for id in ids if id in chosen]
