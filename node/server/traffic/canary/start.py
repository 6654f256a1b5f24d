"""Checks that a service can have a rollout, and plans it. Pure."""

import re
from collections.abc import Iterator
from itertools import pairwise

from msgspec.structs import replace

from node.backend.protocol.canary_rpcs import NewCanary
from node.errors import Refused
from node.server.traffic.canary.entries import (
    CANARY,
    FALLBACK,
    STABLE,
    filter_of,
    owned_fields,
    rejected_versions,
    subset_of,
)
from node.server.traffic.canary.service import Service
from node.server.traffic.canary.thresholds import thresholds_for
from raftstate.entries.compiler import RESOLVER, ROUTER, SPLITTER
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.protocol import declared_protocol
from raftstate.model.rows.canary import DEFAULT_THRESHOLDS, Canary, Schedule
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.values.filter import comparisons
from raftstate.state.config_entries import all_entries, as_looked_up
from raftstate.state.external import gateways_to
from raftstate.state.links import Links

STEPS_MAX = 20
EVERY_S_MAX = 7 * 86_400
MIN_CALLS_MAX = 1_000_000_000
REJECTED_MAX = 10
"""How many rolled-back versions the fallback subset excludes. The length of its filter is limited."""
_SELECTOR = re.compile(r'[\w./-]{1,128}=[^\s"\\,=]{1,128}')


def new_rollout(service: Service, request: NewCanary, id: str) -> Canary:
    """Return the rollout for a request. Raises Refused, BadFilter."""
    if not (_SELECTOR.fullmatch(request.to) and request.to.isprintable()):
        raise Refused(f"the new version must be one KEY=VALUE, such as version=v2, not {request.to[:80]!r}")
    schedule = _schedule(request)
    schedule = replace(schedule, thresholds=thresholds_for(request, DEFAULT_THRESHOLDS))
    for problem in _problems(service):
        raise Refused(problem, http_status=409)
    last = service.canary
    saved = owned_fields(service.entry(RESOLVER))
    if last is not None and saved.get("DefaultSubset") == STABLE:
        saved = last.saved_resolver
    rejected = [item for item in rejected_versions(last) if item != request.to] if last else []
    return Canary(
        service.name,
        id,
        request.to,
        _stable_filter(service, request.to),
        schedule,
        reason="started by an operator",
        rejected=tuple(rejected[-REJECTED_MAX:]),
        saved_resolver=saved,
        modify_index=last.modify_index if last else 0,
    )


def _schedule(request: NewCanary) -> Schedule:
    steps = [round(float(step), 2) for step in request.steps]
    if 100 not in steps:
        steps.append(100.0)
    is_rising = all(low < high <= 100 for low, high in pairwise([0, *steps]))
    if not (is_rising and 2 <= len(steps) <= STEPS_MAX):
        raise Refused(f"the steps must be 2 to {STEPS_MAX} rising percentages from 0.01 to 100, such as 5,25,50,100")
    try:
        every_s = parse_duration_s(request.every)
    except ValueError as error:
        raise Refused(f"Every: {error}") from None
    if not 1 <= every_s <= EVERY_S_MAX:
        raise Refused(f"a step must last from 1s to {EVERY_S_MAX // 3600}h")
    if not 1 <= request.min_calls <= MIN_CALLS_MAX:
        raise Refused(f"the minimum number of calls must be from 1 to {MIN_CALLS_MAX}")
    return Schedule(tuple(steps), every_s, request.min_calls, _sticky(request.sticky))


def _sticky(text: str) -> dict[str, str | bool]:
    kind, _, name = text.partition(":")
    if not text:
        return {}
    if text.lower() in ("address", "ip", "source-ip"):
        return {"SourceIP": True}
    if kind.lower() in ("cookie", "header") and name.strip():
        return {kind.title(): name.strip()}
    raise Refused(f"a split is sticky by cookie:NAME, header:NAME or address, not by {text[:80]!r}")


def _problems(service: Service) -> Iterator[str]:
    name = service.name
    store = service.store
    if service.canary is not None and service.canary.is_active:
        yield f"{name} is already rolling out {service.canary.selector}: wait for that, or promote or abort it"
    if service.entry(SPLITTER):
        yield f"{name} is already split. Delete that first: lictor config delete -kind {SPLITTER} -name {name}"
    if service.entry(RESOLVER).get("Redirect"):
        yield f"the {RESOLVER} of {name} redirects its calls: start the canary on the service that gets them"
    if gateways_to(store, name)[0]:
        yield f"{name} is behind a terminating gateway, which does not support subsets"
    instances = service.instances("")
    if not instances:
        yield f"{name} has no instance with a sidecar: check its name, which is SERVICE_NAMESPACE on Kubernetes"
    if declared_protocol(as_looked_up(store, all_entries(store)), name) not in HTTP_PROTOCOLS:
        yield (
            f"{name} is configured as a TCP service, and a canary splits and compares HTTP requests: "
            "set Protocol to http, http2 or grpc in its service-defaults first"
        )


def _stable_filter(service: Service, selector: str) -> str:
    """Return a filter for just the versions that get the calls now, so that no later one gets a share by accident."""
    key, _, value = selector.partition("=")
    resolver = service.entry(RESOLVER)
    current: str = subset_of(resolver).get("Filter", "")
    if not service.instances(current):
        current = subset_of(resolver, FALLBACK).get("Filter", "")
    versions = sorted({row.service.meta.get(key, "") for row in service.instances(current)} - {value})
    if not versions:
        raise Refused(f"{selector} already gets all calls to {service.name}: name a new version", http_status=409)
    pinned = " or ".join(filter_of(f"{key}={version}") for version in versions)
    if not _has_other_conditions(current, key):
        return pinned
    return current if current.endswith(f") and ({pinned})") else f"({current}) and ({pinned})"


def _has_other_conditions(expression: str, key: str) -> bool:
    return bool(expression) and any(item.path != ("Service", "Meta", key) for item in comparisons(expression))


def warnings_for(service: Service, canary: Canary) -> Iterator[str]:
    """Yield what a new rollout does not control."""
    for number, route in enumerate(service.entry(ROUTER).get("Routes") or ()):
        destination = route.get("Destination") or {}
        subset = destination.get("ServiceSubset")
        if subset and subset != CANARY and destination.get("Service") in (None, "", service.name):
            yield f"Routes[{number}] of its {ROUTER} names the subset {subset}, so these calls bypass the rollout"
    if _has_other_conditions(canary.stable_filter, canary.selector.partition("=")[0]):
        yield f"the canary is every instance with {canary.selector}, whatever else the default subset requires"
    if service.store.of(Links).rows:
        yield "the split applies in all federated datacenters, but only this one's calls and instances are compared"
