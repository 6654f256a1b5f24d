"""Chooses the services whose entries and intentions a question about a few services needs.

Those are the services that it names, and all to which their calls may be routed. Failures spread from one service to
the next, so any service with failing calls is included too, with its upstreams. The proxies and the failing checks
are always those of the whole mesh, because a host's problem may show at any service.
"""

from collections.abc import Iterable, Iterator, Sequence, Set
from functools import cache
from typing import NamedTuple

from msgspec.structs import replace

from node.backend.fairness.subtasks import gather
from node.backend.selection.gateways import entries_with_indexes
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.declared import Key
from node.observability.traffic.snapshot import ProxyState, Traffic
from raftstate.entries.affected import REFERRING_KINDS, Entries, references_in
from raftstate.entries.extensions import external_authz_among
from raftstate.entries.gateway_routes import ROUTE_KINDS
from raftstate.entries.ingress import INGRESS
from raftstate.entries.kinds import KINDS
from raftstate.model.rows.catalog import ALL_GATEWAYS
from raftstate.model.rows.kubernetes import ServiceSummary
from raftstate.model.values.clusters import split_qualified_name
from raftstate.model.values.name_case import name_key


class Question(NamedTuple):
    """The services that a diagnosis is about. Without any, it is about the whole mesh."""

    services: Sequence[str] = ()
    with_upstreams: bool = False
    """Whether it is also about all the calls that they make."""


WHOLE_MESH = Question()


class Focus(NamedTuple):
    """The examined services, with their entries."""

    names: frozenset[str] | None
    """See `Evidence.focus`."""
    entries: Entries
    modified: dict[Key, int]


async def read_focus(collector: Collector, question: Question, traffic: Traffic) -> Focus:
    """Return what a question needs. One about a gateway needs everything, because it may route to any service."""
    if question.services:
        focus = await _read_part(collector, question, traffic)
        if not any(_is_gateway(name, focus.entries, traffic) for name in question.services):
            return focus
    return Focus(None, *await entries_with_indexes(collector.backend))


def within_focus(traffic: Traffic, names: Set[str] | None) -> Traffic:
    """Return the traffic without the working calls and upstreams between services that are not examined."""
    if names is None:
        return traffic

    @cache
    def is_examined(name: str) -> bool:
        return not names.isdisjoint(_local([name]))

    def trimmed(proxy: ProxyState) -> ProxyState:
        needs = proxy.needs
        if proxy.kind or needs.config_errors or not needs.upstreams or is_examined(proxy.service):
            return proxy
        upstreams = tuple(item for item in needs.upstreams if is_examined(item.service))
        return replace(proxy, dependencies=replace(needs, upstreams=upstreams))

    pairs = (
        pair
        for pair in traffic.pairs
        if pair.refusals_per_second or is_examined(pair.source) or is_examined(pair.destination)
    )
    return replace(traffic, pairs=tuple(pairs), proxies=tuple(map(trimmed, traffic.proxies)))


def _is_gateway(name: str, entries: Entries, traffic: Traffic) -> bool:
    has_entry = any((kind, name) in entries for kind in ALL_GATEWAYS)
    return has_entry or any(proxy.kind for proxy in traffic.proxies_of(name))


async def _read_part(collector: Collector, question: Question, traffic: Traffic) -> Focus:
    callers = set(_failing(traffic))
    if question.with_upstreams:
        callers.update(question.services)
    names = _local((*question.services, *callers, *_upstreams(traffic, callers)))
    pod_services, (entries, modified) = await gather(
        collector.stale_rows(collector.backend, "kubernetes.services", ServiceSummary),
        entries_with_indexes(collector.backend, services=names),
    )
    while True:
        names |= _local(_joined_by_references(entries))
        groups = [*_route_backends(entries), *({item.name, *item.identities} for item in pod_services)]
        added = _local(_companions(names, groups, entries)) - names
        if not added:
            return Focus(frozenset(names), entries, modified)
        names |= added
        entries, modified = await entries_with_indexes(collector.backend, services=names)


def _local(names: Iterable[str]) -> set[str]:
    """Return the keys of the names. The local entries and intentions of ``api`` also apply to ``api@dc2``."""
    return {name_key(split_qualified_name(name)[0]) for name in names if name}


def _failing(traffic: Traffic) -> Iterator[str]:
    yield from (pair.destination for pair in traffic.pairs if pair.errors_per_second)
    yield from (streak.destination for proxy in traffic.proxies for streak in proxy.observed.failures)


def _upstreams(traffic: Traffic, callers: Set[str]) -> Iterator[str]:
    yield from (pair.destination for pair in traffic.pairs if pair.source in callers)
    for caller in callers:
        yield from (item.service for proxy in traffic.proxies_of(caller) for item in proxy.needs.upstreams)


def _joined_by_references(entries: Entries) -> Iterator[str]:
    """Yield the services that the server has added to those that were asked for."""
    for (kind, name), entry in entries.items():
        if kind in REFERRING_KINDS:
            yield name
            yield from references_in(kind, entry)


def _route_backends(entries: Entries) -> Iterator[set[str]]:
    """Yield the services of each route. Only its first fault is reported, so one of them can hide another's."""
    for (kind, _), entry in entries.items():
        if kind in ROUTE_KINDS or kind == INGRESS:
            yield set(KINDS[kind].references(entry))


def _companions(names: Set[str], groups: Iterable[set[str]], entries: Entries) -> Iterator[str]:
    """Yield the groups that have one of these services, and the servers that authorize their requests."""
    for group in groups:
        if not names.isdisjoint(map(name_key, group)):
            yield from group
    with_defaults = {name for kind, name in entries if kind == "service-defaults" and name_key(name) in names}
    for name in with_defaults | set(names):
        yield from (server.service for server in external_authz_among(entries, name))
