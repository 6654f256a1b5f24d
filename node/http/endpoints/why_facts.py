"""Collects the facts that ``lictor why`` needs about two services: instances, routing, intentions and probes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import msgspec

from node.diagnosis.call_facts import Facts, RecentCalls, Share, Verdict
from node.diagnosis.evidence import proxies_of
from node.diagnosis.instance_status import InstanceStatus, gateways_among, instance_status, proxied_id
from node.diagnosis.problems import RECENT_S, envoy_services
from node.diagnosis.remedies import ejection_remedy
from node.diagnosis.remote_services import with_older_proxies
from node.errors import BadRequest as BadRequestFromServer
from node.http.context import Context
from node.http.endpoints.gateways import ingress_routes_to
from node.http.endpoints.intentions import peer_intentions
from node.http.endpoints.why_hidden import hidden_instances
from node.http.endpoints.why_names import external_services
from node.http.endpoints.why_remote import (
    locate,
    no_exported_target,
    remote_callees,
    remote_caller_problem,
    splits_for_peer,
    with_peer_exports,
)
from node.http.errors import BadRequest
from node.http.evidence import probe_apps
from node.protocol.declarations import call_operator
from node.protocol.reports import AgentProbeReply, AgentProbeRequest, Probe
from node.proxycfg.traffic import endpoints_of, mode_of
from node.proxycfg.transparent import outbound_port
from node.queries.gateways import entries_of
from node.traffic.merge import time_text
from node.traffic.older import older_sidecars
from node.traffic.pairs import errors_per_s, failure_reason, is_noise, overflow_of, refusal_of, refusals_per_s
from proxy.authz import JwtVerifier, Policy, Request, compile_policy
from proxy.message.head import RequestView
from proxy.message.headers import NO_HEADERS
from raftstate.chain.destination import stored_destination
from raftstate.chain.ingress_paths import filter_services
from raftstate.chain.kinds.request_tests import REQUEST_TESTS
from raftstate.model.catalog import (
    CRITICAL,
    ENVOY_NOTE,
    GATEWAYS,
    KIND_CONNECT_PROXY,
    NODE_WARNING,
    WARNING,
    Check,
    InstanceHealth,
)
from raftstate.model.certificates import Revocation
from raftstate.model.clusters import peer_of, qualified_name, service_key, split_qualified_name
from raftstate.model.filter import BadFilter
from raftstate.model.identity import Identity
from raftstate.model.intention import ALLOW_JWT, AUDIT, Intention, without_jwt
from raftstate.model.peering import ExportedSplit
from raftstate.model.plan import Plan, ResolverNode, RouterNode, SplitterNode, Target
from raftstate.model.sidecar import PROBE_TARGETS_MAX, Endpoint, ProbeResult
from raftstate.model.wire import to_msgpack
from raftstate.state.intentions import describe


@dataclass(frozen=True)
class _Split:
    """One leg of a traffic split. ``targets`` has its primary target, then the failover targets."""

    percent: float
    targets: tuple[Target, ...]


def _local_splits(exported: Sequence[ExportedSplit]) -> list[_Split]:
    """Return the splits that a peer is given, with their targets in this cluster."""
    total = sum(split.weight for split in exported)
    return [
        _Split(
            100 * split.weight / total,
            tuple(
                Target("", item.service, subset=item.subset, filter=item.filter, only_passing=item.only_passing)
                for item in split.targets
            ),
        )
        for split in exported
        if split.weight
    ]


class FactCollector:
    """Collects the facts for one diagnosis."""

    def __init__(
        self,
        ctx: Context,
        source: tuple[str, str],
        destination: tuple[str, str],
        request_line: tuple[str, str] | None,
    ) -> None:
        self._ctx, self._source, self._destination, self._request_line = ctx, source, destination, request_line
        self._revocations: tuple[Revocation, ...] = ()
        self._clocks: dict[str, str] = {}
        """Clock skew warnings by node."""
        self._source_cluster = ""

    async def facts(self) -> Facts:
        """Return all the facts, including probe results if there is anything to probe."""
        source, self._source_cluster = await locate(self._ctx, self._source[0])
        destination, cluster = await locate(self._ctx, self._destination[0])
        if cluster and self._source_cluster:
            raise BadRequest("the source or the destination must be in this cluster")
        self._source, self._destination = (source, self._source[1]), (destination, self._destination[1])
        datacenter = self._ctx.datacenter
        catalog, revocations, warning_checks, (is_gateway, has_route) = await asyncio.gather(
            self._ctx.backend.query("catalog.services"),
            self._rows("connect.revocations", tuple[Revocation, ...]),
            self._rows("health.state", list[Check], state=WARNING),
            self._gateway(destination),
        )
        names: dict[str, Any] = catalog.value
        self._revocations = revocations
        self._clocks = {
            check.node: check.output for check in warning_checks if check.check_id == f"{NODE_WARNING}clock"
        }
        caller_problem = None
        if self._source_cluster:  # nothing is known about its side, and its own cluster has routed the call
            callers, sidecars = [InstanceStatus(source, "", cluster=self._source_cluster)], list[InstanceHealth]()
            plan = Plan(destination)
            identity = Identity(*self._source, cluster=self._source_cluster, peer=peer_of(self._source_cluster))
            caller_problem = await remote_caller_problem(self._ctx, identity)
        else:
            callers, sidecars, _ = await self._statuses(*self._source)
            cluster = cluster or _upstream_cluster(sidecars, destination, datacenter)
            params = {"datacenter": datacenter, **({"cluster": cluster} if cluster else {})}
            plan = await self._rows("discovery.chain", Plan, service=destination, **params)
            plan = await with_peer_exports(self._ctx, plan)
        splits, routed_by = self._splits(plan)
        if (peer := peer_of(self._source_cluster)) and (
            exported := await splits_for_peer(self._ctx, destination, peer)
        ):
            if any(split.weight and split.targets for split in exported):
                splits, routed_by = _local_splits(exported), f"the resolver or splitter of {destination}"
            else:
                caller_problem = caller_problem or await no_exported_target(self._ctx, destination, peer)
        # Failover targets come last.
        targets = list(
            dict.fromkeys(
                [split.targets[0] for split in splits] + [item for split in splits for item in split.targets]
            )
        )
        callees: list[InstanceStatus] = []
        callees_by_target: dict[Target, frozenset[tuple[str, str]]] = {}
        endpoints: dict[tuple[str, str], Endpoint] = {}
        ports: set[int] = set()
        remote_problem = None
        hidden_targets = []
        for target in targets:
            if target.cluster:
                remote = await remote_callees(self._ctx, target)
                callees += remote.statuses
                endpoints |= remote.endpoints
                callees_by_target[target] = frozenset(remote.endpoints)
                remote_problem = remote_problem or remote.problem
                continue
            statuses, proxies, apps = await self._statuses(target.service, self._destination[1])
            hidden_targets.append(hidden_instances(self._ctx, target.service, statuses, names))
            ports |= {app.service.port for app in apps}
            try:
                matching = {
                    (endpoint.node, endpoint.service_id): endpoint for endpoint in endpoints_of(proxies, target)
                }
            except BadFilter as error:
                plan = msgspec.structs.replace(plan, error=f"subset {target.subset}: {error}")
                break
            endpoints |= matching
            target_callees = [
                instance for instance in statuses if not target.filter or (instance.node, instance.id) in matching
            ]
            callees += target_callees
            callees_by_target[target] = frozenset((item.node, item.id) for item in target_callees)
        services = tuple(dict.fromkeys(qualified_name(target.service, target.cluster) for target in targets))
        # Splits or failover may add other services.
        routed_to = () if any(target.service == destination for target in targets) else services
        active = _active_targets(splits, callees, callees_by_target)
        keys = {key for target in active for key in callees_by_target.get(target, ())}
        local_callees = [callee for callee in callees if not callee.cluster and (callee.node, callee.id) in keys]
        if keys and not local_callees:  # the other cluster's intentions decide, and the probes reveal the result
            caller, verdict = "", Verdict()
        else:
            service = next((target.service for target in active if not target.cluster), destination)
            caller, verdict = await self._verdict(service, callers, local_callees)
        clusters = {split.targets[0].cluster for split in splits}
        only_cluster = clusters.pop() if len(clusters) == 1 else ""
        callers.sort(key=lambda item: item.id != caller)  # this caller sends the probes
        facts = Facts(
            qualified_name(source, self._source_cluster),
            qualified_name(destination, cluster if routed_to else only_cluster),
            services=tuple(names),
            callers=tuple(callers),
            is_gateway=is_gateway,
            has_upstream=has_route
            if is_gateway
            else not sidecars
            or any(_has_upstream(row, destination, ports, cluster, datacenter) for row in sidecars)
            or await self._is_transparent(sidecars)
            or await self._mirrors(destination),
            route_error=plan.error,
            routed_to=routed_to,
            routed_by=routed_by,
            subset=targets[0].subset if len(targets) == 1 else "",
            callees=tuple(callees),
            is_external=any(endpoint.gateway for endpoint in endpoints.values()),
            shares=tuple(
                Share(
                    split.percent,
                    split.targets[0].description,
                    frozenset().union(*(callees_by_target.get(item, ()) for item in split.targets)),
                    split.targets[0].subset,
                    tuple(callees_by_target.get(item, frozenset()) for item in split.targets)
                    if len(split.targets) > 1
                    else (),
                )
                for split in (splits if not self._destination[1] else ())
            ),
            verdict=verdict,
            remote_problem=remote_problem,
            remote_caller_problem=caller_problem,
            hidden_callers=hidden_instances(self._ctx, source, callers, names),
            hidden_callees=None
            if any(item.is_usable for item in callees)
            else next(filter(None, hidden_targets), None),
            root_valid_from=self._root_valid_from(),
            is_unexported=await self._is_unexported(destination),
            request=" ".join(self._request_line or ()),
            uses_envoy=bool(sidecars)
            and all(any(check.notes == ENVOY_NOTE for check in row.checks) for row in sidecars),
        )
        if facts.is_remote:  # the probes must come from a caller that supports other clusters
            await self._ctx.mesh.refresh()
            facts = with_older_proxies(facts, proxies_of((await self._ctx.mesh.read())[1]))
        return await self._with_probes(facts, endpoints)

    async def with_calls(self, facts: Facts, *, include_jwt: bool) -> Facts:
        """Return the facts with the results of recent calls added. ``include_jwt``: include JWT rejections."""
        traffic = (await self._ctx.mesh.read())[1]
        facts = with_older_proxies(facts, proxies_of(traffic))
        services = facts.routed_to or (facts.destination,)
        rows = [row for row in traffic["Pairs"] if row["Source"] == facts.source and row["Destination"] in services]
        callers = {caller.id for caller in facts.callers}
        ejected = {
            (
                split_qualified_name(item["Service"])[1] if facts.is_remote else "",
                item["Instance"],
            ): _describe_ejection(facts.source, item)
            for sidecar in traffic["Sidecars"]
            if sidecar["Instance"] in callers
            for item in sidecar["LeftOut"]
            if item["Service"] in facts.called_services
        }
        outdated_sidecars = set(older_sidecars(traffic["Sidecars"])) if facts.verdict.needs_token else set()
        unavailable = "its sidecar runs an older release, which cannot verify JWTs"
        callees = [
            msgspec.structs.replace(
                callee,
                ejected=ejected.get((callee.cluster, callee.id), ""),
                jwt_error=unavailable if (callee.node, callee.id) in outdated_sidecars else "",
            )
            for callee in facts.callees
        ]
        # Servers of an older release omit this field.
        reported = (item.get("Tested") for item in traffic["Sidecars"] if item["Service"] in services)
        active_tests = next(filter(None, reported), "")
        recent_calls = [_recent_calls(row, row["Destination"] in envoy_services(traffic)) for row in rows]
        if not include_jwt:
            recent_calls = [msgspec.structs.replace(item, token="") for item in recent_calls]
        is_unreadable = any(
            facts.destination in needs.unreadable
            and not any(item.service == facts.destination and not item.on_demand for item in needs.upstreams)
            for proxy in proxies_of(traffic)
            if proxy.instance in callers and (needs := proxy.dependencies) is not None
        )
        is_redirected = facts.is_remote and any(  # an upstream with another name may lead there
            item.service == facts.destination
            for proxy in proxies_of(traffic)
            if proxy.instance in callers and proxy.dependencies is not None
            for item in proxy.dependencies.upstreams
        )
        return msgspec.structs.replace(
            facts,
            has_upstream=facts.has_upstream or is_redirected,
            is_unreadable=is_unreadable,
            recent=tuple(recent_calls),
            callees=tuple(callees),
            active_tests=active_tests,
        )

    async def _rows(self, query: str, kind: Any, **params: Any) -> Any:
        return (await self._ctx.backend.query(query, params)).decode(kind)

    # Instances

    async def _statuses(
        self, service: str, instance: str
    ) -> tuple[list[InstanceStatus], list[InstanceHealth], list[InstanceHealth]]:
        """Return a service's instances (as `InstanceStatus`), their sidecars, and their catalog rows.

        ``instance`` selects a single instance. For an external service, its terminating gateways are returned in
        place of the instances and sidecars.
        """
        from proxy.identity.peer import Revoked  # imports cryptography, which most agents have already loaded

        apps, proxies = await asyncio.gather(
            self._instances_of(service), self._rows("health.connect", list[InstanceHealth], service=service)
        )
        if instance:
            apps = [row for row in apps if row.service.id == instance]
        rows = apps
        if gateways := gateways_among(proxies, service):
            rows = [row for name in gateways for row in await self._instances_of(name)]
        instance_keys = {(row.node.node, row.service.id) for row in rows}
        proxies = [row for row in proxies if (row.node.node, proxied_id(row)) in instance_keys]
        revoked = Revoked(self._revocations)
        statuses = [
            instance_status(
                row,
                proxies,
                self._clocks.get(row.node.node, ""),
                revoked.reason(Identity(service=row.service.service, instance=row.service.id)),
            )
            for row in rows
        ]
        if rows and revoked.reason(Identity(service=rows[0].service.service)):
            statuses = [msgspec.structs.replace(item, service_revoked=True) for item in statuses]
        if not rows and not instance and await self._has_destination(service):
            statuses = [InstanceStatus(service, "", lacks_gateway=True, external=True)]
        if any(item.lacks_gateway for item in statuses):
            linked_to = tuple((await external_services(self._ctx)).gateways_of(service))
            statuses = [msgspec.structs.replace(item, linked_to=linked_to) for item in statuses]
        return statuses, proxies, apps

    async def _is_transparent(self, sidecars: Sequence[InstanceHealth]) -> bool:
        """Whether any of the caller's sidecars is in transparent mode, and so needs no declared upstream."""
        defaults, proxy_defaults = await self._defaults(self._source[0])
        proxies = filter(None, (row.service.proxy for row in sidecars))
        if any(outbound_port(proxy, defaults, proxy_defaults) for proxy in proxies):
            return True
        # A sidecar that runs its app in a network namespace is transparent whatever its registration specifies.
        keys = {(row.node.node, proxied_id(row)) for row in sidecars}

        async def reports() -> list[Mapping[str, Any]]:
            rows = (await self._ctx.mesh.read())[1]["Sidecars"]
            return [row for row in rows if (row["Node"], row["Instance"]) in keys and row.get("Connected")]

        if not await reports() and any(row.status() != CRITICAL for row in sidecars):
            await self._ctx.mesh.refresh()  # it has just started
        return any(row.get("Transparent") for row in await reports())

    def _root_valid_from(self) -> str:
        bundle = self._ctx.agent.leaves.roots()
        start = next((root.not_before for root in bundle.roots if root.active), "") if bundle else ""
        return start if start and datetime.fromisoformat(start).timestamp() > time.time() else ""

    async def _is_unexported(self, service: str) -> bool:
        peer = peer_of(self._source_cluster)
        return (
            bool(peer)
            and peer not in (await self._ctx.unfiltered.query("exports.consumers", {"service": service})).value
        )

    async def _has_destination(self, service: str) -> bool:
        """Whether the service's defaults declare an external destination."""
        entry = (await self._ctx.backend.query("config.get", {"kind": "service-defaults", "name": service})).value
        return stored_destination(entry) is not None

    async def _instances_of(self, service: str) -> list[InstanceHealth]:
        rows: list[InstanceHealth] = await self._rows("health.service", list[InstanceHealth], service=service)
        return [row for row in rows if row.service.kind != KIND_CONNECT_PROXY]

    # Routing and intentions

    async def _gateway(self, destination: str) -> tuple[bool, bool]:
        """Return whether the caller is a gateway, and whether one of its routes or filters calls the destination."""
        source, run_query = self._source[0], self._ctx.unfiltered.query
        results = await asyncio.gather(
            *(run_query("config.get", {"kind": kind, "name": source}) for kind in GATEWAYS)
        )
        if not any(result.value for result in results):
            return False, False
        entries = await entries_of(self._ctx.unfiltered)
        if destination in filter_services(source, entries) or await self._mirrors(destination):
            return True, True
        paths = await ingress_routes_to(self._ctx, destination, entries)
        return True, any(path.gateway == source for path in paths)

    async def _mirrors(self, destination: str) -> bool:
        """Whether the caller's sidecars mirror requests to the destination."""
        params = {"kind": REQUEST_TESTS.name, "name": self._source[0]}
        entry = (await self._ctx.unfiltered.query("config.get", params)).value
        return entry is not None and destination in REQUEST_TESTS.references(entry)

    def _splits(self, plan: Plan) -> tuple[list[_Split], str]:
        """Return where the calls go, and the entry that routes them there."""
        destination = self._destination[0]
        if plan.error or not plan.nodes:
            return [_Split(100.0, (Target("", destination),))], ""
        from proxy.router.routes import route_of  # imported late: agents do not route requests

        request = (
            RequestView(self._request_line[0].encode(), self._request_line[1].encode(), NO_HEADERS)
            if self._request_line is not None
            else None
        )
        route = route_of(plan, request)
        name = route.next_node if route is not None else plan.start
        node = plan.nodes[name]
        routed_by = "router" if isinstance(plan.nodes[plan.start], RouterNode) else "resolver"
        if isinstance(node, SplitterNode):
            resolvers = [(split.weight, plan.nodes[split.next_node]) for split in node.splits if split.weight]
            routed_by = "router" if routed_by == "router" else "splitter"
        else:
            resolvers = [(100.0, node)]
        splits = [
            _Split(percent, tuple(plan.targets[id] for id in (item.target, *item.failover)))
            for percent, item in resolvers
            if isinstance(item, ResolverNode)
        ]
        return splits, f"service-{routed_by} {destination}"

    async def _verdict(
        self, service: str, callers: Sequence[InstanceStatus], callees: Sequence[InstanceStatus]
    ) -> tuple[str, Verdict]:
        """Return a caller's ID and its verdict: the first that allows a call, or else the first denial.

        Intentions may name individual instances, so the decision for an instance can differ from its service's.
        """
        working_callers = [item.id for item in callers if not (item.agent or item.sidecar)] or [
            item.id for item in callers
        ]
        cluster, peer = self._source_cluster, peer_of(self._source_cluster)
        audited = not peer and await self._is_audited(service)
        first_denial: tuple[str, Verdict] | None = None
        for callee in [item.id for item in callees[:PROBE_TARGETS_MAX]] or [""]:
            rows = await self._rows(
                "intentions.match", list[Intention], by="destination", name=service, instance=callee or "*"
            )
            if peer:
                rows = await peer_intentions(self._ctx, service, callee or "*")
            policy, older_policy = self._policy(rows), self._policy(map(without_jwt, rows))
            for caller in working_callers[:PROBE_TARGETS_MAX] or [self._source[1]]:
                source = Identity(self._source[0], caller, cluster=cluster, peer=peer)
                decision = policy.decide(source, service, callee)
                if decision.permissions and self._request_line is not None:
                    request = Request.of(*self._request_line)
                    decision = policy.decide_request(source, service, callee, request)
                    needs_token = not older_policy.decide_request(source, service, callee, request).allowed
                else:
                    needs_token = any(permission.action == ALLOW_JWT for permission in decision.permissions)
                intention_name = describe(decision.intention) if decision.intention is not None else ""
                reason = decision.reason.rpartition(": ")[2]
                verdict = Verdict(
                    decision.allowed,
                    intention_name,
                    bool(decision.permissions),
                    reason,
                    needs_token,
                    audited,
                    service,
                )
                if verdict.allowed:
                    return caller, verdict
                first_denial = first_denial or (caller, verdict)
        assert first_denial is not None  # there is at least one pair
        return first_denial

    def _policy(self, rows: Iterable[Intention]) -> Policy:
        return compile_policy(rows, self._ctx.default_allow, JwtVerifier(assumes_valid=True))

    async def _is_audited(self, service: str) -> bool:
        return mode_of(*await self._defaults(service)) == AUDIT

    async def _defaults(self, service: str) -> list[Any]:
        """Return the service's ``service-defaults`` and the ``proxy-defaults``; None for a missing entry."""
        keys = ({"kind": "service-defaults", "name": service}, {"kind": "proxy-defaults", "name": "global"})
        return [
            item.value for item in await asyncio.gather(*(self._ctx.backend.query("config.get", key) for key in keys))
        ]

    # Probes

    async def _with_probes(self, facts: Facts, endpoints: dict[tuple[str, str], Endpoint]) -> Facts:
        """Return the facts with the results of probes from the first caller that can send them."""
        caller = next((item for item in facts.callers if not (item.agent or item.sidecar or item.cluster)), None)
        targets = [
            endpoints[callee.node, callee.id]
            for callee in facts.callees
            if (callee.node, callee.id) in endpoints and not (callee.agent or callee.sidecar)
        ][:PROBE_TARGETS_MAX]
        if caller is None or not targets:
            return facts
        outcomes, apps = await asyncio.gather(
            self._probe(
                caller, [(service_key(item.service, item.cluster), item.node, item.service_id) for item in targets]
            ),
            probe_apps(
                self._ctx, [(item.node, item.service_id) for item in targets if not (item.gateway or item.cluster)]
            ),
        )
        probes = {
            (qualified_name(item.node, item.cluster), item.service_id): outcome
            for item, outcome in zip(targets, outcomes, strict=False)
        }
        callees = [
            msgspec.structs.replace(callee, probe=probes.get(key), hung=apps[key].text if key in apps else "")
            for callee in facts.callees
            for key in [(callee.node, callee.id)]
        ]
        return msgspec.structs.replace(facts, callees=tuple(callees))

    async def _probe(self, caller: InstanceStatus, callees: Sequence[tuple[str, str, str]]) -> Sequence[ProbeResult]:
        """Ask the caller's agent to probe the instances. Return no results if it cannot be asked."""
        agent, backend = self._ctx.agent, self._ctx.backend
        request = AgentProbeRequest(caller.node, self._source[0], caller.id, tuple(callees))
        if self._ctx.is_own_node(caller.node):
            return await agent.mesh_reports.run_probes(request)
        try:
            reply = await call_operator(backend, Probe(to_msgpack(request)))
        except BadRequestFromServer:
            return ()  # a server of an older release
        return msgspec.convert(reply, AgentProbeReply).results


def _active_targets(
    splits: Iterable[_Split], callees: Iterable[InstanceStatus], keys: Mapping[Target, frozenset[tuple[str, str]]]
) -> list[Target]:
    """Return each split's first target with a usable instance, or all of its targets if none has one."""
    usable = {(callee.node, callee.id) for callee in callees if callee.is_usable}
    active: list[Target] = []
    for split in splits:
        active += [target for target in split.targets if usable.intersection(keys.get(target, ()))][
            :1
        ] or split.targets
    return active


def _upstream_cluster(sidecars: Iterable[InstanceHealth], service: str, datacenter: str) -> str:
    """Return the cluster in which these sidecars call a service; the local one if any upstream is for that."""
    upstreams = (item for row in sidecars if row.service.proxy is not None for item in row.service.proxy.upstreams)
    return min((item.cluster(datacenter) for item in upstreams if item.destination_name == service), default="")


def _has_upstream(sidecar: InstanceHealth, service: str, ports: set[int], cluster: str, datacenter: str) -> bool:
    """Whether a sidecar has an upstream for a service in a cluster, by name or by port."""
    proxy = sidecar.service.proxy
    return proxy is None or any(
        (upstream.destination_name or upstream.upstream_name) == service or (upstream.destination_port or -1) in ports
        for upstream in proxy.upstreams
        if upstream.cluster(datacenter) == cluster
    )


def _recent_calls(pair: Mapping[str, Any], uses_envoy: bool) -> RecentCalls:
    """Return the results of calls in the last few seconds or, if there were none, in the last few minutes."""
    calls, errors = pair["CallsPerSecond"], errors_per_s(pair)
    if not calls:
        calls, errors = pair["RecentCalls"], pair["RecentErrors"]
    if is_noise(pair, time.time()):
        errors = 0.0
    rejection = pair["RefusedBy"]
    limited = rejection["Text"] if rejection["Reason"] == "limited" and refusals_per_s(pair) else ""
    recent = pair["LastRefusal"] > max(pair["LastCall"], time_text(time.time() - RECENT_S))
    is_jwt_rejection = rejection["Reason"] == "token" and (refusals_per_s(pair) or recent)
    token = rejection["Text"] if is_jwt_rejection else ""
    past = not pair["CallsPerSecond"]
    return RecentCalls(
        pair["Destination"],
        float(calls),
        float(errors),
        past,
        pair["FailedBy"],
        limited,
        token,
        failure_reason(pair),
        refusal_of(pair)[1].entry,
        uses_envoy,
        overflow_of(pair),
    )


def _describe_ejection(source: str, item: Mapping[str, Any]) -> str:
    text = f"ejected by a sidecar of {source} until {item['Until'][11:19]}: {item['Reason']}"
    remedy = ejection_remedy(item.get("Cause", ""), item["Service"], item["Instance"])
    return f"{text}; {remedy}" if remedy else text
