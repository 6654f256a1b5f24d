"""Reads what a datacenter knows about the calls to some services, as far as the request's token may see it."""

from collections.abc import Collection, Iterator
from itertools import batched

import msgspec
from msgspec.structs import replace

from node.api.http.requests.context import Context
from node.backend.fairness.scheduler import pause
from node.backend.protocol.call_rpcs import CallEvidence, GetCallEvidence, RememberedPair, ServiceEvidence
from node.backend.protocol.declarations import call_operator
from node.errors import Refused
from node.observability.traffic.merge import time_text
from node.observability.traffic.simulate import Gap
from raftstate.acl import WRITE
from raftstate.acl.rules import INTENTION
from raftstate.model.values.predictions import LOST_CALLS_S

PAIRS_PER_READ = 48


async def call_evidence(ctx: Context, services: Collection[str] | None, callers: Collection[str]) -> CallEvidence:
    """Return the calls to some services, or to all, unfiltered and without paths. Raises NodeError."""
    request = GetCallEvidence(None if services is None else tuple(services), tuple(callers))
    return msgspec.convert(await call_operator(ctx.unfiltered, request), CallEvidence)


async def calls_with_paths(
    ctx: Context, origin: Context, services: Collection[str], sources: Collection[str] | None = None
) -> dict[str, list[RememberedPair]]:
    """Return the calls to those services whose paths the token may see. Raises NodeError.

    ``origin``: the request's own context, whose permissions also apply. ``sources``: the only callers that matter.
    """
    request = GetCallEvidence(tuple(services), paths=True, sources=None if sources is None else tuple(sources))
    if services and ctx.may_read("operator", "") and origin.may_read("operator", ""):
        found = await _paths(ctx, request)
        if found is not None:
            return found
    calls: dict[str, list[RememberedPair]] = {}
    for service in services:
        if _may_write_intentions(ctx, service) and _may_write_intentions(origin, service):
            found = await _paths(ctx, replace(request, services=(service,), as_owner=True))
            calls |= {} if found is None else {service: found[service]}
    return calls


async def _paths(ctx: Context, request: GetCallEvidence) -> dict[str, list[RememberedPair]] | None:
    """Read a few pairs at a time, because all their paths at once would stall the servers."""
    calls: dict[str, list[RememberedPair]] = {service: [] for service in request.services or ()}
    try:
        listed = await _pairs(ctx, GetCallEvidence(request.services, sources=request.sources))
        keys = sorted((pair.destination, pair.source) for pair in listed if pair.destination in calls)
        if len(keys) <= PAIRS_PER_READ:
            pairs = await _pairs(ctx, request)
        else:
            pairs = []
            for part in batched(keys, PAIRS_PER_READ, strict=False):
                services, sources = (tuple(set(names)) for names in zip(*part, strict=True))
                found = await _pairs(ctx, replace(request, services=services, sources=sources))
                pairs += (pair for pair in found if (pair.destination, pair.source) in part)
    except Refused as error:  # another datacenter checks the token itself
        if error.http_status != 403:
            raise
        return None
    for pair in pairs:
        if pair.destination in calls:
            calls[pair.destination].append(pair)
    return calls


async def _pairs(ctx: Context, request: GetCallEvidence) -> list[RememberedPair]:
    await pause()
    return msgspec.convert(await call_operator(ctx.unfiltered, request), CallEvidence).pairs


def _may_write_intentions(ctx: Context, service: str) -> bool:
    return ctx.reader is None or ctx.reader.principal.authorizer.allows(INTENTION, service, WRITE)


def gaps_of(name: str, service: ServiceEvidence, since: float, now: float) -> Iterator[Gap]:
    """Yield the reasons why calls to a service since a Unix time may be unknown."""
    if service.is_uncounted:
        reason = "Envoy and native apps do not report the calls that they allow: with Envoy, try it in audit mode"
        yield Gap(name, reason, hides_audited=False, is_acceptable=True)
    elif service.envoy_until > since:
        reason = (
            f"its proxy was Envoy until {time_text(service.envoy_until)}, which does not report the calls that it "
            "allows: try the change in audit mode, or use a shorter -since"
        )
        yield Gap(name, reason, hides_audited=False, is_acceptable=True)
    if service.is_silent:
        reason = "none of its hosts has reported recently: start their agents, or remove them with lictor force-leave"
        yield Gap(name, reason, is_acceptable=True)
    if service.known_since > max(since, now - LOST_CALLS_S):
        reason = (
            f"calls before {time_text(service.known_since)} are lost: wait until an hour after that, "
            "or use a shorter -since"
        )
        yield Gap(name, reason)
