"""The rules for services, upstreams and entries."""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from node.observability.diagnosis.advice import Fix, fix_for
from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import calls, instances
from node.observability.diagnosis.catalog import configuration as codes
from node.observability.diagnosis.declared import SERVICE, UPSTREAM, Key, object_id, parents_of, services_of
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import DEGRADED, STOPPED, Code, Finding
from node.observability.diagnosis.instances import gateways_among
from node.observability.diagnosis.rules import complete_rule, one_line, rule, suggestion
from node.observability.diagnosis.rules.enforcement import are_denied
from node.observability.traffic.egress import ExternalServices, destination_of
from node.observability.traffic.snapshot import ProxyState
from raftstate.entries.compiler import DEFAULTS, compile_plan
from raftstate.entries.destination import stored_destination
from raftstate.entries.gateway_trust import forwarders
from raftstate.entries.ingress import INGRESS, exposed_services, services_behind_ingress
from raftstate.entries.key_material import certificate_fields
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.entries.kinds.http_route import HTTP_ROUTE
from raftstate.entries.kinds.ingress_gateway import ALL, IngressEntry
from raftstate.entries.kinds.jwt_provider import JWT_PROVIDER
from raftstate.entries.kinds.request_limits import REQUEST_LIMITS
from raftstate.entries.references import references_of_entry, references_of_intention
from raftstate.entries.schema import BadEntry
from raftstate.model.proxy.observations import ANY_SERVICE, ConfigError, UpstreamState
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.protocol import declared_protocol
from raftstate.model.proxy.transparent import AMBIGUOUS, parse_upstream_name
from raftstate.model.rows.catalog import GATEWAYS
from raftstate.model.rows.intention import ANY_PORT
from raftstate.model.values.clusters import describe_cluster, peer_of, split_qualified_name
from raftstate.model.values.identity import Identity
from raftstate.model.values.pods import object_of
from raftstate.state.intentions import describe
lazy from node.security.tls import fingerprints


def about(key: Key) -> dict[str, Any]:
    """Return the arguments of a finding about an entry."""
    return {"object": object_id(*key), "kind": key[0], "name": key[1]}


def external_gateways(evidence: Evidence, service: str) -> Sequence[str]:
    """Return the terminating gateways of a service that exists and has no sidecars."""
    if evidence.traffic.proxies_of(service) or not _exists(evidence, service):
        return ()
    linked = evidence.declared.terminating_gateways.get(service)
    return gateways_among(evidence.endpoints.get(service, ()), service) or ([linked] if linked else [])


def _exists(evidence: Evidence, service: str) -> bool:
    if evidence.identities_behind(service):
        return True
    return service in evidence.services or bool(stored_destination(evidence.entries.get((DEFAULTS, service))))


@complete_rule
def missing_services(evidence: Evidence) -> Iterator[Finding]:
    """The services that an entry or an upstream needs, and that cannot be called through the mesh."""
    declared = evidence.declared
    routing = evidence.routing
    called = {item.service for proxy in evidence.traffic.proxies for item in proxy.needs.upstreams}
    for key, entry in evidence.entries.items():
        called.update(services_of(key[0], entry) if key in declared.routes or key[0] in GATEWAYS else ())
    # Calls are known to fail only if a route or upstream has no other destination. A failover target may be unused.
    sole_targets = {targets[0] for name in called if len(targets := routing.targets(name)) == 1}
    for name, users in declared.users.items():
        if not evidence.examines(name):
            continue
        exists = _exists(evidence, name)
        cluster = split_qualified_name(name)[1]
        is_served = exists and (evidence.endpoints.get(name) or name in declared.terminating_gateways)
        if evidence.traffic.proxies_of(name) or is_served or routing.other_targets(name):
            continue
        severity = STOPPED if name in sole_targets else DEGRADED
        args: dict[str, Any] = {"service": name, "object": object_id(SERVICE, name), "users": users}
        if exists and (rows := evidence.instances.get(name)):
            case = Case.KUBERNETES if object_of(rows[0].service.meta) else Case.USUAL
            yield codes.SERVICE_NOT_IN_MESH(
                severity, case=case, host=rows[0].node.node, id=rows[0].service.id, **args
            )
        elif exists:
            yield codes.SERVICE_NOT_IN_MESH(severity, case=Case.EXTERNAL, **args)
        elif not cluster:
            case = Case.EXTERNAL if name in declared.terminating_gateways else Case.USUAL
            yield codes.SERVICE_NOT_REGISTERED(
                severity, case=case, suggestion=suggestion(name, evidence.services), **args
            )
        elif cluster not in evidence.trusted_clusters:  # otherwise, its own cluster diagnoses it
            peer = peer_of(cluster)
            yield codes.SERVICE_NOT_LINKED(
                severity, case=Case.PEER if peer else Case.USUAL, place=describe_cluster(cluster), peer=peer, **args
            )


@complete_rule
def upstreams(evidence: Evidence) -> Iterator[Finding]:
    """One finding for each upstream that cannot be used, however many instances have it."""
    for id, rows in evidence.declared.upstreams.items():
        proxy, first = rows[0]
        # Nobody has declared that an on-demand upstream must work. Its denied calls are reported from the traffic.
        services = () if first.on_demand else sorted({upstream.service for _, upstream in rows if upstream.service})
        what = f"the upstream {first.name} of {proxy.service}"
        denials = (denial(evidence, proxy.service, service, what, id) for service in services)
        if finding := next(filter(None, (*(unusable_upstream(evidence, *row) for row in rows), *denials)), None):
            yield finding


def unusable_upstream(evidence: Evidence, proxy: ProxyState, upstream: UpstreamState) -> Finding | None:
    """Return why an upstream is unusable: it is not listening, has no destination, or failed a probe."""
    service = upstream.service
    id = object_id(UPSTREAM, proxy.service, upstream.name)
    args: dict[str, Any] = {"source": proxy.service, "node": proxy.node, "object": id}
    args |= {"upstream": upstream.name, "instance": proxy.display_name}
    if error := proxy.observed.unbound.get(upstream.name):
        return codes.UPSTREAM_NOT_LISTENING(service=proxy.service, error=error, **args)
    for config_error in proxy.needs.config_errors:
        if config_error.upstream == upstream.name:
            return envoy_rejection(proxy, config_error)
    if upstream.error:
        code = (
            codes.REMOTE_UPSTREAM_WITHOUT_TARGET
            if split_qualified_name(service)[1]
            else codes.UPSTREAM_WITHOUT_TARGET
        )
        if upstream.on_demand and parse_upstream_name(upstream.name)[1] == AMBIGUOUS:
            code = codes.UPSTREAM_AMBIGUOUS
        return code(case=Case.USUAL if service else Case.UNNAMED, service=service, error=upstream.error, **args)
    if (probe := evidence.upstream_probes.get((*proxy.key, upstream.name))) is not None and probe.cause:
        return codes.UPSTREAM_BLOCKED(address=probe.address, error=probe.text, **args)
    return None


@complete_rule
def envoy_rejections(evidence: Evidence) -> Iterator[Finding]:
    """The first error in each service's Envoy configuration that is not about one upstream."""
    for proxies in evidence.traffic.by_service.values():
        errors = [(proxy, error) for proxy in proxies for error in proxy.needs.config_errors]
        general = [(proxy, error) for proxy, error in errors if error.upstream in ("", ANY_SERVICE)]
        if general:
            yield envoy_rejection(*general[0])


def envoy_rejection(proxy: ProxyState, error: ConfigError) -> Finding:
    """Describe a part of its configuration that an Envoy does not apply."""
    is_of_service = error.upstream in ("", ANY_SERVICE)
    stops_all_callers = error.source == ANY_SERVICE
    return instances.ENVOY_REJECTED(
        DEGRADED if is_of_service and not stops_all_callers else STOPPED,
        cause="upstream" if error.upstream else "sidecar",
        service=proxy.service if stops_all_callers else "",
        source=proxy.service,
        node=proxy.node,
        object=object_id(SERVICE, proxy.service)
        if is_of_service
        else object_id(UPSTREAM, proxy.service, error.upstream),
        instance=proxy.display_name,
        error=one_line(error.text),
    )


def denial(evidence: Evidence, source: str, service: str, what: str, id: str) -> Finding | None:
    """Return a finding if the intentions deny all calls to a service. ``what`` and ``id``: the route or upstream."""
    targets = evidence.routing.targets(service)
    if not targets or any(evidence.allows(source, target) for target in targets):
        return None
    return denied(evidence, source, targets[-1], f"{what} cannot be used", object=id)


def denied(
    evidence: Evidence, source: str, target: str, effect: str, code: Code = codes.INTENTION_MISSING, **args: Any
) -> Finding:
    """Describe why the calls to a target are denied. ``code`` applies unless an intention denies exactly them."""
    reason = "no intention allows them, and the default is to deny"
    target = next(iter(evidence.identities_behind(target)), target)
    decision = evidence.policy.decide(Identity(service=source), target, "")
    if decision.allowed:  # for the services, but for none of their instances
        code = codes.INTENTION_DENIES
        args["case"] = Case.INSTANCE
        reason = "an intention for an instance denies them"
    elif (intention := decision.intention) is not None:
        reason = f"the intention {describe(intention)} denies them"
        if (intention.source_name, intention.destination_name) == (source, target):
            code = codes.INTENTION_DENIES
    if not decision.allowed and not _is_fixed_by_allowing(evidence, source, target):
        args["case"] = Case.OVERRULED
    if evidence.is_unconfirmed(target):
        effect = f"once the intentions are enforced, {effect}"
    verdict = are_denied(evidence, target)
    return code(source=source, service=target, effect=effect, are_denied=verdict, reason=reason, **args)


def _is_fixed_by_allowing(evidence: Evidence, source: str, target: str) -> bool:
    """Whether an intention for the two services is the narrowest fix for the calls between some instances."""
    rows = evidence.calls.between(Identity(service=source), target, "", ANY_PORT).rows
    named = {name for row in rows for name in (row.source_name, row.destination_name)}
    pairs = evidence.instance_pairs(source, target)
    distinct = {(caller if caller in named else "", callee if callee in named else "") for caller, callee in pairs}
    calls = (
        evidence.calls.between(Identity(service=source, instance=caller), target, callee, ANY_PORT)
        for caller, callee in sorted(distinct)
    )
    return any(fix_for(call) in (Fix(Case.USUAL), Fix(Case.EXACT)) for call in calls)


@complete_rule
def jwt_providers(evidence: Evidence) -> Iterator[Finding]:
    """The JWT providers whose keys an agent cannot load or refresh."""
    proxies = evidence.traffic.proxies
    for name in evidence.declared.names_of(JWT_PROVIDER.name):
        missing = {proxy.node: error for proxy in proxies if (error := proxy.needs.key_sets.get(name))}
        stale = {proxy.node: error for proxy in proxies if (error := proxy.needs.stale_key_sets.get(name))}
        if errors := missing or stale:
            has_keys = evidence.declared.has_setting(JWT_PROVIDER.name, name, "JSONWebKeySet")
            yield (codes.JWT_KEYS_MISSING if missing else codes.JWT_KEYS_STALE)(
                node=min(errors),
                nodes=sorted(errors),
                error=errors[min(errors)],
                setting="JSONWebKeySet" if has_keys else "Issuer",
                **about((JWT_PROVIDER.name, name)),
            )


@rule
def missing_entries(evidence: Evidence) -> Iterator[Finding]:
    """The certificates and JWT providers that an entry or an intention refers to, and that do not exist."""
    if evidence.exposed_keys is None and not evidence.is_complete:  # the token may not read them
        return
    referrers: dict[Key, dict[str, None]] = {}
    for (kind, name), entry in sorted(evidence.entries.items()):
        for key in references_of_entry(kind, entry):
            referrers.setdefault(key, {})[f"{kind} {name!r}"] = None
    for intention in evidence.intentions:
        for key in references_of_intention(intention):
            referrers.setdefault(key, {})[f"the intention {describe(intention)}"] = None
    for key in sorted(referrers.keys() - evidence.entries.keys()):
        names = list(referrers[key])
        hint = suggestion(key[1], evidence.declared.names_of(key[0]))
        yield codes.ENTRY_MISSING(
            referrers=names, refer="refers" if len(names) == 1 else "refer", suggestion=hint, **about(key)
        )


@rule
def exposed_keys(evidence: Evidence) -> Iterator[Finding]:
    """The private keys that were stored in plain text, and have not been replaced."""
    exposed = evidence.exposed_keys or ()
    yield from (codes.KEY_EXPOSED(kind=item.kind, name=item.name) for item in exposed if not item.public_keys)
    if public_keys := {key for item in exposed for key in item.public_keys}:
        for (kind, name), entry in sorted(evidence.entries.items()):
            texts = "\n".join(text for _, text in certificate_fields(kind, entry))
            if public_keys.intersection(fingerprints.certificate_fingerprints(texts)):
                yield codes.CERTIFICATE_KEY_EXPOSED(kind=kind, name=name)


@complete_rule
def duplicate_destinations(evidence: Evidence) -> Iterator[Finding]:
    """Each host and port that several external services claim."""
    claims: dict[str, dict[str, None]] = {}
    for service in ExternalServices(evidence.entries).services:
        for host in service.hosts:
            claims.setdefault(destination_of({"Host": host, "Port": service.port}), {})[service.name] = None
    for destination, (first, *others) in claims.items():
        if others:
            each = "both" if len(others) == 1 else "all"
            yield codes.DESTINATION_DUPLICATED(
                service=first, names=[first, *others], each=each, destination=destination
            )


def http_backends(evidence: Evidence) -> Iterator[tuple[str, Key, str]]:
    """Yield the gateway, the entry and the service of each HTTP route's backend."""
    declared = evidence.declared
    for (kind, name), entry in sorted(evidence.entries.items()):
        if kind == HTTP_ROUTE.name:
            for gateway in sorted(
                item for item in parents_of(entry) if declared.lookup(API_GATEWAY.name, item) is not None
            ):
                yield from ((gateway, (kind, name), service) for service in services_of(kind, entry))
        elif kind == INGRESS:
            behind = services_behind_ingress(entry, declared.lookup, lambda: declared.mesh_services)
            services = {service for service, listener, _ in behind if listener.protocol != "tcp"}
            yield from ((name, (kind, name), service) for service in sorted(services))


@complete_rule
def partly_denied_routes(evidence: Evidence) -> Iterator[Finding]:
    """The services that a gateway reaches through a router, splitter or resolver, but may not call by default."""
    seen: set[tuple[str, str]] = set()
    for gateway, entry, service in http_backends(evidence):
        if not (by_kind := evidence.routing.other_targets(service)):
            continue
        try:
            plan = compile_plan(service, evidence.declared.lookup, "", at_gateway=True)
        except BadEntry:  # the gateway reports the error
            continue
        for target in sorted({item.service for item in plan.targets.values() if not item.cluster} - {service}):
            if (gateway, target) not in seen and not evidence.allows(gateway, target):
                seen.add((gateway, target))
                kind = next((kind for kind, names in by_kind.items() if target in names), "routing")
                effect = f"{' '.join(entry)} routes to {service}, whose {kind} selects {target}"
                finding = denied(evidence, gateway, target, effect, calls.TARGET_DENIED, **about(entry))
                if finding.code is calls.TARGET_DENIED:
                    yield finding


def left_out_by_wildcards(evidence: Evidence, gateway: str) -> Iterator[tuple[int, str]]:
    """Yield port and service for each allowed HTTP service that a wildcard listener leaves out for its protocol."""
    declared = evidence.declared
    for listener in msgspec.convert(evidence.entries[INGRESS, gateway], IngressEntry).listeners:
        if any(service.name == ALL for service in listener.services):
            exposed = {
                item.name for item in exposed_services(listener, declared.lookup, lambda: declared.mesh_services)
            }
            for name in sorted(declared.mesh_services - exposed):
                if declared_protocol(evidence.entries, name) in HTTP_PROTOCOLS and evidence.allows(gateway, name):
                    yield listener.port, name


@complete_rule
def unexposed_services(evidence: Evidence) -> Iterator[Finding]:
    """The ingress gateways whose wildcard leaves out services that no other listener exposes either."""
    declared = evidence.declared
    for gateway in declared.names_of(INGRESS):
        behind = services_behind_ingress(
            evidence.entries[INGRESS, gateway], declared.lookup, lambda: declared.mesh_services
        )
        left_out = {name for _, name in left_out_by_wildcards(evidence, gateway)} - {name for name, _, _ in behind}
        if services := [f"{name} ({declared_protocol(evidence.entries, name)})" for name in sorted(left_out)]:
            yield codes.WILDCARD_OMITS_SERVICES(services=services, **about((INGRESS, gateway)))


@complete_rule
def untrusted_forwarders(evidence: Evidence) -> Iterator[Finding]:
    """The per-client rate limits of services that have callers whose ``X-Forwarded-For`` they ignore."""
    gateways = evidence.declared.names_of(*GATEWAYS)
    routing = evidence.routing
    for service in evidence.declared.names_of(REQUEST_LIMITS.name):
        if service in gateways or not routing.limits_each_client(service):
            continue
        trusted = forwarders(evidence.entries.get((DEFAULTS, service), {}))
        callers = {
            proxy.service
            for proxy in evidence.traffic.proxies
            if not proxy.kind and proxy.service not in (service, *gateways) and proxy.service.lower() not in trusted
            if proxy.dependencies is None
            or any(service in routing.targets(item.service) for item in proxy.needs.upstreams)
            if evidence.allows(proxy.service, service)
        }
        if callers:
            yield codes.FORWARDER_UNTRUSTED(forwarders=sorted(callers), **about((REQUEST_LIMITS.name, service)))
