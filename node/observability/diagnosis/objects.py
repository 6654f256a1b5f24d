"""The state of each declared object, from the findings about it and about what it depends on. Pure."""

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from node.observability.diagnosis.declared import LISTENER, SERVICE, UPSTREAM, needs_of, object_id
from node.observability.diagnosis.engine import Diagnosis
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import FAILING, NOTE, UNKNOWN, WORKING, Finding, ObjectState
from node.observability.diagnosis.rules.configuration import external_gateways
from node.observability.traffic.merge import time_text
from raftstate.entries.kinds.jwt_provider import JWT_PROVIDER
from raftstate.entries.kinds.terminating_gateway import TERMINATING_GATEWAY
from raftstate.model.proxy.observations import FILES_MAX
from raftstate.model.values.times import expiry_date

States = dict[str, ObjectState]


def object_states(diagnosis: Diagnosis) -> States:
    """Return the states by ID, sorted; none if the evidence is not complete.

    An object inherits the worst state of its dependencies. A symptom marks its object only if that still works then.
    """
    evidence = diagnosis.evidence
    if not evidence.is_complete:
        return {}
    states = {item.id: item for item in _objects(evidence)}
    findings = sorted(diagnosis.findings, key=lambda item: (item.state == WORKING, item.severity))
    for finding in findings:
        if finding.cause == "missing-entry" and (id := finding.subject.object) not in states:
            states[id] = ObjectState(id, finding.args["kind"], finding.args["name"], details={"Missing": True})
    for is_root in (True, False):
        marked: set[str] = set()
        for finding in findings:
            root = diagnosis.causes[finding].root
            id = finding.subject.object
            # Without an object of its own, or as a twin, the root cause adds nothing to the finding.
            is_own = root.code is finding.code or not root.subject.object
            is_open = id in states and id not in marked and states[id].state == WORKING
            if is_open and is_own is is_root and finding.severity < NOTE and (is_root or finding.state != WORKING):
                states[id] = _marked(states[id], finding.state, finding if is_own else root, diagnosis)
                marked.add(id)
        _propagate(states)
    _inherit_from_parents(states, evidence)
    return dict(sorted(states.items()))


def _marked(item: ObjectState, state: str, cause: Finding, diagnosis: Diagnosis) -> ObjectState:
    because = "" if cause.subject.object == item.id else cause.subject.object
    return replace(
        item, state=state, cause=cause.cause, text=cause.text, remedy=diagnosis.remedy(cause), because=because
    )


def _caused_by(item: ObjectState, cause: ObjectState) -> ObjectState:
    because = cause.because or cause.id
    return replace(item, state=cause.state, cause=cause.cause, text=cause.text, remedy=cause.remedy, because=because)


def _propagate(states: States) -> None:
    dependents: dict[str, list[str]] = {}
    for item in states.values():
        for dependency in (*(item.parents if item.kind == LISTENER else ()), *item.needs):
            dependents.setdefault(dependency, []).append(item.id)
    for state in (FAILING, UNKNOWN):
        pending = deque(sorted(id for id, item in states.items() if item.state == state))
        while pending:
            cause = states[pending.popleft()]
            for id in dependents.get(cause.id, ()):
                if states[id].state not in (FAILING, state):
                    states[id] = _caused_by(states[id], cause)
                    pending.append(id)


def _inherit_from_parents(states: States, evidence: Evidence) -> None:
    """Give a route the state of its first listener, if none of its listeners serves anything."""

    def has_stopped(id: str) -> bool:
        listener = evidence.declared.listeners[id]
        state = states[id]
        is_down = states[state.parents[0]].state != WORKING or (state.state != WORKING and not state.because)
        certificates = [states[item] for item in listener.certificates if item in states]
        is_missing = (item.state == FAILING and not item.details.get("Expires") for item in certificates)
        return is_down or (bool(certificates) and all(is_missing))

    for key in evidence.declared.routes:
        route = states[object_id(*key)]
        if route.state == WORKING and route.parents and all(map(has_stopped, route.parents)):
            states[route.id] = _caused_by(route, states[route.parents[0]])


def _object(kind: str, *names: str, **fields: Any) -> ObjectState:
    return ObjectState(object_id(kind, *names), kind, names[-1], **fields)


def _objects(evidence: Evidence) -> Iterator[ObjectState]:
    """Yield every object as if it worked. A later one replaces an earlier one with the same ID."""
    declared = evidence.declared
    proxies = evidence.traffic.proxies
    for (kind, name), entry in evidence.entries.items():
        yield _object(kind, name, needs=tuple(id for id in needs_of(kind, entry) if id != object_id(SERVICE, name)))
    for name in declared.names_of(JWT_PROVIDER.name):
        is_used = any(name in proxy.needs.key_sets for proxy in proxies)
        yield _object(JWT_PROVIDER.name, name, text="its keys are loaded" if is_used else "no running proxy uses it")
    yield from _certificates(evidence)
    for kind, name in declared.gateways:
        rows = [{"ID": item.id, "Node": item.node, "Healthy": item.is_usable} for item in evidence.statuses_of(name)]
        yield _object(
            kind, name, text=f"{len(rows)} of {len(rows)} instances are running", details={"Instances": rows}
        )
    for listener in declared.listeners.values():
        spec = listener.spec
        parents = (object_id(*listener.gateway),)
        details: Mapping[str, Any] = {"Port": spec.port, "Protocol": spec.protocol, "Hostname": spec.hostname}
        details = {**details, "TLS": listener.has_tls, "Certificates": listener.certificates}
        yield _object(
            LISTENER, listener.gateway[1], listener.name, parents=parents, needs=listener.needs, details=details
        )
    for key, route in declared.routes.items():
        needs = needs_of(key[0], evidence.entries[key])
        listeners = tuple(item.id for item in route.listeners)
        yield _object(*key, parents=listeners, needs=needs, details={"Hostnames": list(route.hostnames)})
    for name in declared.users.keys() | {proxy.service for proxy in proxies if not proxy.kind}:
        if gateways := external_gateways(evidence, name):
            needs = tuple(object_id(TERMINATING_GATEWAY.name, gateway) for gateway in gateways)
            yield _object(SERVICE, name, needs=needs, details={"External": True})
        else:
            is_served = evidence.traffic.proxies_of(name) or evidence.endpoints.get(name)
            kinds = () if is_served else evidence.routing.other_targets(name)
            yield _object(SERVICE, name, needs=tuple(object_id(kind, name) for kind in kinds))
    for instances in declared.upstreams.values():
        source = instances[0][0].service
        name = instances[0][1].name
        needs = tuple(sorted({object_id(SERVICE, upstream.service) for _, upstream in instances if upstream.service}))
        yield _object(UPSTREAM, source, name, parents=(object_id(SERVICE, source),), needs=needs)


def _certificates(evidence: Evidence) -> Iterator[ObjectState]:
    is_reported = all(
        len(proxy.observed.files) < FILES_MAX and (not proxy.kind or proxy.observations is not None)
        for proxy in evidence.traffic.proxies
    )
    for item in evidence.declared.certificates.values():
        state = _object(item.kind, item.name, text="its gateway does not report on it")
        if item.file is not None and item.is_loaded:
            text = item.order.text if item.order else f"it expires on {expiry_date(item.file.expires)}"
            state = replace(state, text=text, details={"Hosts": item.hosts, "Expires": time_text(item.file.expires)})
        elif item.file is None and item.is_used and is_reported:
            text = f"no running gateway has loaded the certificate {item.name}"
            state = replace(state, state=UNKNOWN, cause="unknown", text=text)
        yield state if item.is_used else replace(state, text="no listener uses it")
