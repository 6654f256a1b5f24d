"""Decides whether changed configuration entries may make intentions deny an observed call. Pure."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, cached_property, partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from node.observability.traffic.decisions import Decisions, Entries, Rules
from node.observability.traffic.egress import CHAIN_KINDS
from node.observability.traffic.findings import ChangedEntries
from node.observability.traffic.gateway_changes import GatewayChange, changed_gateways
from node.observability.traffic.request_rules import ALLOW_ALL, Rule, is_by_path, keeps_allowing, may_allow, reduced
from node.observability.traffic.rerouting import Arrival, new_arrivals, plan_of
from node.observability.traffic.simulate import Evidence
from raftstate.entries.compiler import plain_plan
from raftstate.entries.destination import stored_destination
from raftstate.entries.extensions import external_authz_among
from raftstate.entries.kinds.mesh import normalization_of
from raftstate.entries.kinds.service_defaults import port_protocols
from raftstate.entries.kinds.terminating_gateway import ALL, TERMINATING_GATEWAY
from raftstate.entries.schema import BadEntry
from raftstate.model.proxy.normalization import RequestNormalization
from raftstate.model.proxy.plan import HTTP_PROTOCOLS, Plan
from raftstate.model.proxy.protocol import declared_protocol
from raftstate.model.rows.intention import AUDIT
from raftstate.model.values.clusters import describe_service, peer_of
from raftstate.model.values.identity import Identity
from raftstate.model.values.name_case import name_key

JWT_PROVIDER = "jwt-provider"
_HTTP2 = ("http2", "grpc")
_SHARED_KINDS = ("mesh", "proxy-defaults", JWT_PROVIDER)


class Doubt(NamedTuple):
    """Why a request may be denied."""

    reason: str
    lacks_evidence: bool = False
    """Whether that is because the token cannot read something."""


class EntryChange:
    """What differs between two sets of entries, as far as it concerns intentions."""

    def __init__(self, before: Entries, after: Entries, datacenter: str) -> None:
        self._before = before
        self._after = after
        self._datacenter = datacenter
        keys = () if before is after else {*before, *after}
        self.entries = ChangedEntries(before, after)
        self._changed = self.entries.keys
        self.providers = {key[1] for key in self._changed if key[0] == JWT_PROVIDER and self.entries.differences(key)}
        old, new = (
            normalization_of(side.get(("mesh", "mesh"))) or RequestNormalization() for side in (before, after)
        )
        self.normalizes_paths = replace(old, underscores="") != replace(new, underscores="")
        self.normalizes_headers = old.underscores != new.underscores
        reroutes = any(kind in CHAIN_KINDS for kind, _ in self._changed)
        self.routed = sorted({name for kind, name in keys if kind in CHAIN_KINDS}) if reroutes else []
        """The services that `compare_plans` must be called for."""
        self.plans: dict[str, list[tuple[Plan, Plan | str]]] = {}
        """By the key of a service: the changed plans that route to it, each with its successor or an error."""
        self.changed_plans: list[tuple[Plan, Plan]] = []
        self.all_gateways = changed_gateways(self._changed, before, after)
        self.gateways = {name: change for name, change in self.all_gateways.items() if change.matters}
        """Those that forward differently."""
        self.old_plan = cache(partial(self._usable_plan, before))
        self.new_plan = cache(partial(self._usable_plan, after))
        self._old_links, self._new_links = (_links(side) if self._changed else set() for side in (before, after))
        self._lost_links = set() if ALL in self._new_links else self._old_links - self._new_links
        self._lost_hosts = {
            name
            for kind, name in self._changed
            if kind == "service-defaults" and _hosts(before.get((kind, name))) - _hosts(after.get((kind, name)))
        }

    @property
    def affects_permissions(self) -> bool:
        """Whether the permissions of any service may decide differently."""
        return bool(self.providers) or self.normalizes_paths or self.normalizes_headers

    @property
    def matters(self) -> bool:
        """Whether any call may be affected."""
        defaults = (name for kind, name in self._changed if kind in ("service-defaults", "proxy-defaults"))
        if self.plans or self.gateways or self.affects_permissions:
            return True
        return any(map(self.protocols, defaults)) or bool(self._lost_links or self._lost_hosts)

    def gateway_of(self, source: str) -> GatewayChange | None:
        """Return how a caller forwards differently, if it is such a gateway."""
        caller = Identity.named(source)
        return None if caller.peer else self.gateways.get(caller.service)

    def lost_egress(self, service: str) -> str:
        """Return why terminating gateways may stop forwarding to a service that has no sidecar; or ``""``."""
        key = name_key(service)
        if key not in self._old_links and ALL not in self._old_links:
            return ""
        if key not in self._new_links and ALL not in self._new_links:
            return "no terminating gateway would link it: keep the link"
        if service in self._lost_hosts:
            return "its Destination loses an address or its port, and hosts are not recorded: keep them"
        return ""

    def compare_plans(self, service: str) -> None:
        """Add a service to `plans` if its calls are routed differently."""
        old, new = (self._plan(service, side) for side in (self._before, self._after))
        if old == new and not any((kind, service) in self._changed for kind in CHAIN_KINDS):
            return
        if isinstance(old, str):
            old = plain_plan(service, self._datacenter, "")
        for key in {name_key(item.service) for item in old.targets.values() if not peer_of(item.cluster)}:
            self.plans.setdefault(key, []).append((old, new))
        if not isinstance(new, str):
            self.changed_plans.append((old, new))

    def new_targets(self, service: str) -> set[str]:
        """Return a service, and those to which the changed plans that route to it may now send its calls."""
        plans = (new for _, new in self.plans.get(name_key(service), ()) if isinstance(new, Plan))
        return {service, *(target.service for plan in plans for target in plan.targets.values())}

    @cached_property
    def _changed_by_name(self) -> dict[str, list[tuple[str, str]]]:
        """The keys of the changed entries. Those that concern every service are under an empty name."""
        by_name: dict[str, list[tuple[str, str]]] = {}
        for kind, name in self._changed:
            is_shared = kind in (*_SHARED_KINDS, TERMINATING_GATEWAY.name)
            by_name.setdefault("" if is_shared else name, []).append((kind, name))
        return by_name

    def digests_for(self, source: str, service: str) -> list[str]:
        """Return the changes of the entries that may concern a pair, for the IDs of its rows."""
        plans = (plan for sides in self.plans.get(name_key(service), ()) for plan in sides if isinstance(plan, Plan))
        names = {service}
        for plan in plans:
            names.update((plan.service, *(target.service for target in plan.targets.values())))
        keys = {key for name in ("", *names) for key in self._changed_by_name.get(name, ())}
        if gateway := self.gateway_of(source):
            keys.update(key for side in gateway.origins for item in side for key in (item.gateway, item.route))
        return self.entries.digests(self.entries.among(keys))

    def _plan(self, service: str, entries: Entries) -> Plan | str:
        try:
            return plan_of(service, entries, self._datacenter)
        except BadEntry as error:
            return str(error)

    def _usable_plan(self, entries: Entries, service: str) -> Plan:
        """`plans` has the errors."""
        plan = self._plan(service, entries)
        return plain_plan(service, self._datacenter, "") if isinstance(plan, str) else plan

    def protocols(self, service: str) -> list[tuple[str, str]]:
        """Return the old and the new protocol of a service and of each of its ports, where these differ."""
        sides = self._before, self._after
        old, new = (declared_protocol(side, service) for side in sides)
        old_ports, new_ports = (dict(port_protocols(side.get(("service-defaults", service)))) for side in sides)
        found = [(old_ports.get(port, old), new_ports.get(port, new)) for port in ("", *old_ports, *new_ports)]
        return [(old, new) for old, new in found if old != new]


def _links(entries: Entries) -> set[str]:
    """Return the keys of the services that terminating gateways link."""
    gateways = (entry for (kind, _), entry in entries.items() if kind == TERMINATING_GATEWAY.name)
    return {name_key(item["Name"]) for entry in gateways for item in entry.get("Services") or ()}


def _hosts(defaults: Mapping[str, Any] | None) -> set[tuple[str, int]]:
    destination = stored_destination(defaults) if defaults else None
    return {(host.lower().rstrip("."), destination.port) for host in destination.addresses} if destination else set()


class EntryDoubts:
    """Each reason includes its remedy. ``sees``: whether the token can read a service and its intentions."""

    def __init__(
        self, change: EntryChange, before: Rules, after: Rules, evidence: Evidence, sees: Callable[[str], bool]
    ) -> None:
        self._change = change
        self._before = before
        self._after = after
        self._evidence = evidence
        self._sees = sees
        self._decisions = Decisions(before, after, evidence.instances)

    def subject(self, source: str, service: str) -> object:
        """Return what the IDs of a pair's rows depend on, besides their reasons."""
        targets = sorted(self._change.new_targets(service))
        rules = [sorted({repr(new.rule) for _, new in self._decisions.between(source, name)}) for name in targets]
        return self._change.digests_for(source, service), source, rules

    def sources_of(self, service: str) -> Iterable[str]:
        """Return a caller for each way in which the change may treat the callers of a service."""
        services = self._change.new_targets(service)
        sources = {source for name in services for source in self._decisions.sources_of(name)}
        return sorted({*sources, *self._change.gateways})

    def may_call(self, source: str, service: str) -> bool:
        """Whether some calls of a pair may pass now."""
        return bool(self._passed(source, service, "", ""))

    def of_pair(self, source: str, service: str, spoken: str = "") -> Iterator[str]:
        """Yield why a pair's requests may be evaluated differently. ``spoken``: the protocol of its calls."""
        change = self._change
        instances = self._evidence.instances.get(service)
        if not instances and (reason := change.lost_egress(service)) and self._passed(source, service, "", ""):
            yield reason
        protocols = [] if instances and all(item.protocol for item in instances) else change.protocols(service)
        for old, new in protocols:
            if new == "http" and (old or spoken) in _HTTP2:
                yield f"its protocol changes from {old or spoken} to http, which cannot carry gRPC: keep the protocol"
        if not (protocols or change.affects_permissions) or self._audits(self._after, source, service):
            return
        for _, side in self._decisions.between(source, service):
            if side.decision.permissions and may_allow(side.rule):
                remedy = f"try the change with {service} in audit mode"
                yield from (f"{cause}: {remedy}" for cause in self._causes(side.rule, protocols))

    def _causes(self, rule: Rule, protocols: Iterable[tuple[str, str]]) -> Iterator[str]:
        for old, new in protocols:
            if (old or new not in HTTP_PROTOCOLS) and not {old, new} <= {*_HTTP2}:
                yield f"its permissions depend on its protocol, which changes from {old or 'none'} to {new or 'none'}"
        has_headers = any(clause.http.header or clause.jwts for clause in rule)
        if (self._change.normalizes_paths and is_by_path(rule)) or (self._change.normalizes_headers and has_headers):
            yield "RequestNormalization changes what its permissions see, and requests are not recorded as sent"
        used = {item.name for clause in rule for jwt in clause.jwts for item in jwt.providers}
        for name in sorted(used & self._change.providers):
            yield f"{JWT_PROVIDER} {name} changes, and tokens are not recorded"

    def of_request(self, source: str, service: str, method: str = "", path: str = "") -> Iterator[Doubt]:
        """Yield why a request may be denied where it would arrive. Method and path are empty if they are unknown."""
        for old, new in self._change.plans.get(name_key(service), ()):
            if isinstance(new, str):
                reason = (
                    f"the routes of {old.service} are unknown ({new}): correct that, or use a token that reads all"
                )
                yield Doubt(reason, lacks_evidence=True)
                continue
            for arrival, is_intact in new_arrivals(old, new, service, method, path):
                if remedy := self._remedy(source, service, (method, path), arrival, is_intact):
                    yield self._rerouted(old.service, path, arrival, remedy)
        if gateway := self._change.gateway_of(source):
            plans = self._change.old_plan, self._change.new_plan
            for found, is_intact in gateway.new_arrivals(*plans, service, method, path):
                if found is None and self._passed(source, service, method, path):
                    yield Doubt(f"{source} may no longer have a route for it: keep its listener, hostname and match")
                elif found and (remedy := self._remedy(source, service, (method, path), found, is_intact)):
                    yield self._rerouted(source, path, found, remedy)

    def _passed(self, source: str, service: str, method: str, path: str) -> list[Rule]:
        """Return the rules that a request may have passed; none if it is denied already."""
        if self._audits(self._before, source, service) or not self._sees(service):
            return [ALLOW_ALL]
        rules = [self._reduced(old.rule, method, path) for old, _ in self._decisions.between(source, service)]
        return rules if any(map(may_allow, rules)) else []

    def _remedy(self, source: str, service: str, request: tuple[str, str], arrival: Arrival, is_intact: bool) -> str:
        """Return an empty text if the request certainly passes there, or is denied already."""
        method, path = request
        target = arrival.service
        if not (passed := self._passed(source, service, method, path)):
            return ""
        if peer_of(arrival.cluster):
            return "check the peer's intentions, which are not known here"
        if not self._sees(target):
            return "use a token that can read that service and its intentions"
        if not is_intact and external_authz_among(self._after.entries, target):
            return "check that its authorization server allows it"
        sides = [new for _, new in self._decisions.between(source, target)]
        if arrival.cluster and any(side.decision.intention is None for side in sides):
            return f"allow it to call {target} with an intention, because the default may differ there"
        if not arrival.cluster and self._audits(self._after, source, target):
            return ""
        rules = [self._reduced(side.rule, method, arrival.path) for side in sides]
        if is_intact and name_key(target) == name_key(service) and len(set(rules)) == 1:
            return ""  # only a change of intentions can affect it, and that has its own row
        is_reduced = bool(method and arrival.path)
        before = passed if is_intact else [ALLOW_ALL]
        if all(keeps_allowing(old, new, is_reduced=is_reduced) for old in before for new in rules):
            return ""
        return f"allow that in the intentions of {target}, or try the change with {target} in audit mode"

    def _reduced(self, rule: Rule, method: str, path: str) -> Rule:
        return reduced(rule, method, path, self._evidence.normalization) if method and path else rule

    def _audits(self, rules: Rules, source: str, service: str) -> bool:
        is_audit_mode = not self._evidence.ignores_audit and rules.mode_of(service) == AUDIT
        return is_audit_mode and not Identity.named(source).peer

    def _rerouted(self, router: str, path: str, arrival: Arrival, remedy: str) -> Doubt:
        target = describe_service(arrival.service, arrival.cluster)
        place = f"{target} as {arrival.path}" if arrival.path not in ("", path) else target
        reason = f"the new routes of {router} may send it to {place}, which may deny it: {remedy}"
        return Doubt(reason, lacks_evidence=not (peer_of(arrival.cluster) or self._sees(arrival.service)))
