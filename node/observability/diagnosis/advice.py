"""Finds the narrowest change that lets a denied call pass. The proxies' own policy code tries each one. Pure."""

import dataclasses
from collections.abc import Iterable, Sequence
from itertools import product
from typing import NamedTuple

from msgspec.structs import replace

from node.observability.audit_log.objects import intention_id
from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.findings import Reason
from proxy.authz import Decision, JwtVerifier, Request, compile_policy
from proxy.authz.other_spellings import destination_of, source_of
from raftstate.model.proxy.normalization import KEEP_UNCHANGED, RequestNormalization
from raftstate.model.rows.intention import ALLOW, ANY_PORT, WILDCARD, Intention, precedence
from raftstate.model.values.identity import Identity
from raftstate.model.values.name_case import name_key
from raftstate.state.intention_tables import intention_key
from raftstate.state.intentions import sides_of


@dataclasses.dataclass(frozen=True)
class Call:
    """A call from one instance to another, and the intentions that may apply to it."""

    source: Identity
    service: str
    instance: str
    port: str
    """Its name; empty if it has none, or `ANY_PORT`."""
    rows: Sequence[Intention]
    default_allow: bool
    takes_http: bool = True
    request: Request | None = None

    def decision(self) -> Decision:
        """Return what the destination's proxy decides, if the caller has every JWT that it needs."""
        policy = compile_policy(self.rows, self.default_allow, JwtVerifier(assumes_valid=True), self.port)
        if self.request is None:
            return policy.decide(self.source, self.service, self.instance)
        return policy.decide_request(self.source, self.service, self.instance, self.request)

    def passes(self) -> bool:
        """Whether it is allowed. Without a ``request``, it is enough that some requests may be."""
        decision = self.decision()
        return decision.allowed and (self.takes_http or not decision.permissions)

    def always_passes(self) -> bool:
        """Whether it is allowed, whatever its request and its JWT."""
        decision = self.decision()
        return decision.allowed and not decision.permissions

    def after(self, removed: Iterable[Intention] = (), added: Sequence[Intention] = ()) -> Call:
        """Return the same call under other intentions."""
        gone = {intention_key(row) for row in (*removed, *added)}
        return dataclasses.replace(self, rows=[*(row for row in self.rows if intention_key(row) not in gone), *added])

    def is_subject_of(self, row: Intention) -> bool:
        """Whether an intention is about only the call's two services, so that changing it opens no other pair."""
        return _keys_of(row) == (self.source.peer, name_key(self.source.service), name_key(self.service))

    def own_objects(self) -> list[str]:
        """Return the names in the history of the intentions that are about only its two services."""
        sources = dict.fromkeys((self.source.instance, ""))
        instances = dict.fromkeys((self.instance, ""))
        possible = [self.allowing(*ids) for ids in product(sources, instances)]
        rows = sorted((*possible, *filter(self.is_subject_of, self.rows)), key=precedence, reverse=True)
        return list(dict.fromkeys(map(intention_id, rows)))

    def allowing(self, caller: str = "", callee: str = "") -> Intention:
        """Return the intention that allows the two services, or these instances of them."""
        return Intention(
            caller or self.source.service,
            callee or self.service,
            action=ALLOW,
            source_service=self.source.service if caller else "",
            destination_service=self.service if callee else "",
            source_peer=self.source.peer,
        )


class Calls:
    """Finds the few intentions that may apply to a call, among those of a whole site."""

    def __init__(self, rows: Iterable[Intention], default_allow: bool) -> None:
        self._default_allow = default_allow
        self._rows: dict[tuple[str, str, str], list[Intention]] = {}
        for row in rows:
            self._rows.setdefault(_keys_of(row), []).append(row)

    def between(self, source: Identity, service: str, instance: str, port: str) -> Call:
        """Return a call without a request."""
        keys = product([source.peer], (name_key(source.service), WILDCARD), (name_key(service), WILDCARD))
        rows = [row for key in keys for row in self._rows.get(key, ())]
        return Call(source, service, instance, port, rows, self._default_allow)


def _keys_of(row: Intention) -> tuple[str, str, str]:
    return row.source_peer, name_key(source_of(row)[0]), name_key(destination_of(row)[0])


class Denial(Reason, frozen=True, kw_only=True):
    """A reason whose call is known, so that an undo can be tried before it is offered."""

    call: Call


class Fix(NamedTuple):
    """What to do about a denied call. `Case.USUAL` creates an intention, and `Case.EXACT` replaces one."""

    case: Case = Case.USUAL
    sides: tuple[str, ...] = ()
    """The intention to delete or to change."""


def fix_for(call: Call) -> Fix:
    """Return the narrowest fix. A new intention is only for the call's port, if that has a name."""
    decision = call.decision()
    deciding = decision.intention
    if deciding is not None and (decision.permissions or deciding.ports):
        return Fix(_case_of_conditions(call, decision, deciding), sides_of(deciding))
    allow = call.allowing()
    own = next((row for row in call.rows if intention_key(row) == intention_key(allow)), None)
    if deciding is not None and call.is_subject_of(deciding) and (rest := call.after([deciding])).passes():
        is_own = intention_key(deciding) == intention_key(allow)
        if not is_own or rest.decision().permissions:
            return Fix(Case.DELETED, sides_of(deciding))
    if not (allowed := call.after(added=[allow])).passes():
        return Fix(Case.OVERRULED, sides_of(allowed.decision().intention or allow))
    for row in call.rows:
        if row.ports and (row is own or call.port == ANY_PORT):  # the new intention would lift its denials
            return Fix(Case.PORTS, sides_of(row))
    return Fix(Case.USUAL if own is None else Case.EXACT)


def _case_of_conditions(call: Call, decision: Decision, deciding: Intention) -> Case:
    """A plain intention would override the permissions or ports, and allow everything."""
    if decision.ambiguous and call.request is not None:
        request = Request(call.request.method, call.request.target, call.request.headers)
        request.client_cert = call.request.client_cert
        settings = call.request.normalization or RequestNormalization()
        request.normalization = replace(settings, escaped_slashes=KEEP_UNCHANGED)
        kept = dataclasses.replace(call, request=request).decision()
        if kept.allowed:
            return Case.KEEP_PATH
        return Case.AMBIGUOUS_PATH if kept.ambiguous or kept.by_deny_permission else Case.KEEP_AND_PERMIT
    if decision.by_deny_permission:
        return Case.DENY_PERMISSION
    return Case.USUAL if call.is_subject_of(deciding) else Case.SHARED


def undone(call: Call, removed: Sequence[Intention], added: Sequence[Intention]) -> Call | None:
    """Return the call after an undo, if it then passes and no other pair of services is affected."""
    if not all(map(call.is_subject_of, (*removed, *added))):
        return None
    after = call.after(removed, added)
    if call.passes():  # only some request or JWT is denied, and it is not known which
        return after if after.always_passes() and not call.always_passes() else None
    return after if after.passes() else None
