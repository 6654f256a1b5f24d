"""``GET /v1/connect/enforcement``: whether the proxies have applied what is stored (Lictor extension)."""

import asyncio
from collections.abc import Sequence
from typing import Any

from aiohttp import web
from msgspec.structs import replace

from node.api.desired_state.narrowing import of_change, union
from node.api.http.endpoints.intentions import resolve_reference
from node.api.http.reads.shared_datacenters import read_shared
from node.api.http.requests.context import BODY, FILTER, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.requests.options import given_wait_s, query_uint
from node.api.http.requests.permit import may_read, require_permissions
from node.api.http.responses.enforcement import (
    EnforcementProblem,
    EnforcementReport,
    NamedProxy,
    problems_of,
    report_of,
)
from node.api.http.responses.respond import json_response
from node.api.http.writes.account_names import identity_of
from node.api.http.writes.writing import body_as
from node.backend.acl.permissions import Permission, intention_permission
from node.backend.protocol.enforcement_rpcs import (
    WAIT_S_MAX,
    Enforcement,
    GetEnforcement,
    ProxyProblem,
    State,
    Subject,
    get_enforcement,
)
from node.backend.selection.known_services import is_known_service
from node.backend.selection.unnamed_instances import instances_with_id
from node.errors import NoLeader, Refused
from node.observability.diagnosis.revocation_gaps import read_gaps
from raftstate.acl import READ
from raftstate.model.rows.intention import WILDCARD
from raftstate.model.rows.peering import Peering
from raftstate.model.values.clusters import peer_of
from raftstate.model.wire import Wire

routes = Routes("connect", read=BODY)
NAMES_MAX = 500
RESPONSE_S = 3.0
"""How much longer than the wait the leader may take."""
_IN_OTHER_DATACENTERS = {
    Subject.INTENTIONS: Subject.INTENTIONS,
    Subject.GATEWAYS: Subject.GATEWAYS,
    Subject.REVOCATIONS: Subject.LINKED_TRUST,
    Subject.ROOTS: Subject.LINKED_TRUST,
}
"""What their proxies must apply when something changes here."""


@routes.add("GET", "/v1/connect/enforcement", response=EnforcementReport)
async def enforcement(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Whether the proxies have applied what is stored: ``?subject=&service=&instance=&wait=&at=``.

    It waits until none is behind. ``service`` names the destinations of intentions. ``instance`` names the instances
    that a denial or a revocation must match. All but ``wait`` and ``at`` may be repeated. With ``known``, it is
    an error if nothing has a service's name.
    """
    question = await _question(ctx, request)
    if "known" in request.query:
        await _require_known(ctx, question)
    deadline = asyncio.get_running_loop().time() + question.wait_s
    result = await _ask(ctx, question)
    problems = problems_of(result, "", lambda proxy: _may_name(ctx, proxy))
    problems += await _unmatched(ctx, request.query.getall("instance", []))
    remaining_s = max(0.0, deadline - asyncio.get_running_loop().time())
    elsewhere, remote_problems = await _ask_others(ctx, replace(question, wait_s=remaining_s, origin=result.origin))
    problems += remote_problems
    enforced = result.enforced + elsewhere
    if {Subject.REVOCATIONS, Subject.ROOTS}.intersection(question.subjects) and not ctx.is_remote:
        problems += await _peers(ctx, question.subjects, has_proxies=bool(enforced or problems))
    return json_response(report_of(enforced, problems, result.index, is_strict=question.awaits_down))


class ChangedObject(Wire, frozen=True):
    """The change of one object, as in the history."""

    object: str = ""
    before: dict[str, Any] | None = None
    after: dict[str, Any] | None = None


@routes.add(
    "PUT", "/v1/internal/ui/enforcement-scope", access=FILTER, body=list[ChangedObject], response=list[list[str]]
)
async def enforcement_scope(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The parameters of ``connect/enforcement`` that cover these changes, for the web UI. It reads no state."""
    changes = await body_as(ctx, request, list[ChangedObject])
    try:
        scope = union(of_change(*item.object.partition("/")[::2], item.before, item.after) for item in changes)
        return json_response(scope.params())
    except AttributeError, LookupError, TypeError:
        raise BadRequest("Before and After must be as the API returns them") from None


async def _question(ctx: Context, request: web.Request) -> GetEnforcement:
    """Read the parameters, and check the token. Raises BadRequest, Refused."""
    try:
        subjects = tuple(map(Subject, request.query.getall("subject", [Subject.INTENTIONS])))
    except ValueError:
        raise BadRequest(f"?subject= must be one of {', '.join(Subject)}") from None
    names = request.query.getall("service", [])
    if names and Subject.INTENTIONS not in subjects:
        raise BadRequest("?service= requires ?subject=intentions")
    if len(names) > NAMES_MAX or len(request.query.getall("instance", [])) > NAMES_MAX:
        raise BadRequest(f"?service= and ?instance= may each be given at most {NAMES_MAX} times")
    if (wait_s := given_wait_s(request.query)) > WAIT_S_MAX:
        raise BadRequest(f"?wait= must be at most {WAIT_S_MAX:g}s")
    services = tuple([await _service_of(ctx, name) for name in names]) or (WILDCARD,)
    if not may_read(request, "operator", ""):
        require_permissions(request, *(item for subject in subjects for item in _permissions(subject, services)))
    require_permissions(request)
    is_strict = Subject.REVOCATIONS in subjects or Subject.ROOTS in subjects
    index = query_uint(request, "at") or 0
    return GetEnforcement(subjects, services, wait_s=wait_s, awaits_down=is_strict, index=index)


async def _service_of(ctx: Context, name: str) -> str:
    """An instance stands for its service."""
    if not name:
        raise BadRequest("?service= must not be empty")
    service, colon, _ = (identity := await identity_of(ctx, name)).partition(":")
    return service if colon else (await resolve_reference(ctx, identity))[0]


async def _require_known(ctx: Context, question: GetEnforcement) -> None:
    """Raise BadRequest for a name that no instance, counted proxy, intention or entry has. It may be misspelt."""
    for name in question.services:
        if name == WILDCARD or await is_known_service(ctx.unfiltered, name):
            continue
        alone = GetEnforcement((Subject.INTENTIONS,), (name,))
        result = await _ask(ctx, alone)
        if not (result.enforced or result.proxies or any(await _ask_others(ctx, alone))):
            raise BadRequest(f"no instance, proxy, intention or entry has the name {name[:80]!r}")


def _permissions(subject: Subject, services: Sequence[str]) -> list[Permission]:
    if subject is Subject.INTENTIONS:
        return [intention_permission(name, READ) for name in services]
    if subject is Subject.DEFAULT_POLICY:
        return [intention_permission(WILDCARD, READ)]
    return [Permission("mesh" if subject is Subject.GATEWAYS else "operator", READ)]


async def _ask(ctx: Context, question: GetEnforcement) -> Enforcement:
    try:
        async with asyncio.timeout(question.wait_s + RESPONSE_S):
            return await get_enforcement(ctx.unfiltered, question)
    except TimeoutError:
        raise NoLeader("No cluster leader: the leader did not respond in time") from None


def _may_name(ctx: Context, proxy: ProxyProblem) -> bool:
    return ctx.may_read("node", proxy.node) and ctx.may_read("service", proxy.service)


async def _unmatched(ctx: Context, references: Sequence[str]) -> list[EnforcementProblem]:
    """Return the instances that a rule names, but cannot match. Each reference is ``ID`` or ``SERVICE:ID``."""
    problems = []
    for reference in dict.fromkeys(references):
        service, _, id = reference.partition(":")
        _, found = await instances_with_id(ctx.unfiltered, reference)
        found += (await instances_with_id(ctx.unfiltered, id, service))[1] if id else ()
        for item in found:
            is_readable = ctx.may_read("service", item.service)
            text = item.problem if is_readable else f"the certificate of {reference} names no instance"
            may_name = is_readable and ctx.may_read("node", item.node)
            named = (NamedProxy(item.node, item.id, item.service),) if may_name else ()
            problems.append(EnforcementProblem(State.UNMATCHED, "unnamed-instance", text, count=1, proxies=named))
    return problems


async def _ask_others(ctx: Context, question: GetEnforcement) -> tuple[int, list[EnforcementProblem]]:
    """Return how many proxies have confirmed in the federated datacenters, and the problems there."""
    subjects = tuple(_IN_OTHER_DATACENTERS[item] for item in question.subjects if item in _IN_OTHER_DATACENTERS)
    if not subjects:
        return 0, []
    question = replace(question, subjects=subjects, index=0)

    async def ask(other: Context) -> tuple[int, list[EnforcementProblem]]:
        try:
            result = await get_enforcement(other.unfiltered, question)
        except Refused as error:
            return 0, [EnforcementProblem(State.UNKNOWN, "datacenter-refused", str(error), other.datacenter)]
        return result.enforced, problems_of(result, other.datacenter, lambda proxy: _may_name(other, proxy))

    shared = await read_shared(ctx, ask, takes_s=question.wait_s, any_primary=Subject.LINKED_TRUST in subjects)
    problems = [problem for _, found in shared.results.values() for problem in found]
    for name, error in shared.unchecked.items():
        problems.append(EnforcementProblem(State.DOWN, "datacenter-unreachable", error, name))
    return sum(count for count, _ in shared.results.values()), problems


async def _peers(ctx: Context, subjects: Sequence[Subject], *, has_proxies: bool) -> list[EnforcementProblem]:
    """A peer says if it does not store this cluster's revocations, but nothing about its proxies."""
    peerings = (await ctx.unfiltered.query("peering.list", {}, mode="stale")).decode(list[Peering])
    if not any(row.is_established for row in peerings):
        return []
    problems = await _peer_limits(ctx) if Subject.REVOCATIONS in subjects else []
    if has_proxies or Subject.ROOTS in subjects:
        text = "peers are sent the revocations and roots, but do not report on their proxies"
        problems.append(EnforcementProblem(State.UNKNOWN, "peer", text))
    return problems


async def _peer_limits(ctx: Context) -> list[EnforcementProblem]:
    problems = []
    gaps = await read_gaps(ctx.unfiltered)
    for name in filter(None, (peer_of(gap.cluster) for gap in gaps if not gap.is_here)):
        peer = f"peer {name}" if ctx.may_read("peering", "") else "a peer"
        text = f"{peer} does not store all revocations. See: lictor status"
        problems.append(EnforcementProblem(State.BEHIND, "peer-limit", text))
    return problems
