"""Compiled intentions: finds the intention that applies to a source and a destination.

The matching intention with the highest precedence applies (Consul: "Precedence and match order"). Each side of an
intention is an instance, a service or ``*``, so at most nine can match a given pair. Each is looked up by key, so the
cost does not grow with the number of intentions.

A caller in a federated datacenter is matched by its service's name. A caller in a peer is matched only by the
intentions that name that peer, and is denied if there is none.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from proxy.authz.alias_denials import explain_alias
from proxy.authz.jwt import JwtRejected, JwtVerifier
from proxy.authz.jwt_locations import HeadEdit
from proxy.authz.key_refresh import KeyWait
from proxy.authz.other_spellings import OtherSpellings, Side, has_capitals, restricted
from proxy.authz.permission import CompiledPermission, compile_permission, matches_on_path, permission_shortlist
from proxy.authz.request import Request
from proxy.matching.method_override import OVERRIDES_MAX, overriding_methods
from proxy.matching.shortlist import Shortlist
from proxy.message.local_reply import LocalReply
from raftstate.model.rows.intention import (
    ALLOW,
    ALLOW_JWT,
    DENY,
    WILDCARD,
    Intention,
    Permission,
    for_port,
    matched_headers,
    precedence,
)
from raftstate.model.rows.jwt import JwtRequirement, provider_names
from raftstate.model.values.identity import Identity
from raftstate.model.values.wording import describe_ports

RESTRICTED_PAIRS_MAX = 4096
SideKey = str | tuple[str, str]
"""``*``, a service's name, or (service, instance id)."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The result of authorizing a call, with the reason.

    If :meth:`Policy.decide` returns ``allowed`` with ``permissions``, the connection is accepted, and each of its
    HTTP requests must be authorized with :meth:`Policy.decide_request`.
    """

    allowed: bool
    intention: Intention | None
    reason: str
    permissions: tuple[Permission, ...] = ()
    jwt_reply: LocalReply | None = None
    """The reply to send if the JWT was rejected."""
    edit: HeadEdit | None = None
    """The edits to apply to an allowed request, if any."""
    key_wait: KeyWait | None = None
    """Set if the denial is not final: the JWT's key may have been published since the keys were fetched."""
    by_path: bool = False
    """Whether the request must be forwarded with its path normalized, because a permission matches on paths."""
    ambiguous: bool = False
    """Whether the request is denied because apps interpret its path in different ways."""
    by_deny_permission: bool = False
    """Whether the request matches a permission whose action is deny."""
    outcome: str = ""
    """With ``permissions``: what they decide. Unlike ``reason``, it does not name the intention."""
    alias: str = ""
    """If the request is refused only as an alias of a restricted one: the permission, and the exception to write."""

    @property
    def jwt_error(self) -> str:
        """Why the request's JWT was rejected; empty if it was not."""
        return self.jwt_reply.message if self.jwt_reply is not None else ""


@dataclass(slots=True)
class _Rule:
    """The possible decisions of one intention, precomputed at compile time."""

    connection: Decision
    """For a new connection."""
    l4: Decision
    """For a connection whose requests will not be inspected."""
    permissions: tuple[CompiledPermission, ...]
    allowed: Decision
    """For a request that a permission allows."""
    denied: Decision
    """For a request that a permission denies."""
    unmatched: Decision
    ambiguous: Decision
    invalid: Decision
    requirements: tuple[JwtRequirement, ...] = ()
    """The JWT requirements for all requests, if the intention has no permissions."""
    by_path: bool = False
    by_method: bool = False
    by_jwt: bool = False
    """Whether a permission has JWT requirements."""
    headers: frozenset[bytes] = frozenset()
    """The folded names of the headers that the permissions match on."""
    providers: frozenset[str] = frozenset()
    """The JWT providers that the intention names."""
    shortlist: Shortlist | None = None
    pending: Intention | None = None
    """The intention, until its permissions are compiled.

    They are compiled on the first request, because compiling them all at once would block the event loop for seconds.
    """

    def compile_permissions(self, intention: Intention) -> None:
        self.permissions = tuple([compile_permission(item, intention.jwt) for item in intention.permissions])
        self.shortlist = permission_shortlist(intention.permissions, self.permissions)
        self.by_jwt = any(item.requirements for item in self.permissions)
        self.headers = frozenset([name.encode() for name in matched_headers(intention.permissions)])
        self.providers = frozenset(provider_names((intention.jwt, *[item.jwt for item in intention.permissions])))
        errors = "; ".join([item.problem for item in self.permissions if item.problem])
        reason = f"{self.invalid.reason}: {errors}"
        self.invalid = Decision(False, intention, reason, intention.permissions, by_path=self.by_path, outcome=errors)
        self.pending = None

    @property
    def strictness(self) -> int:
        return 0 if not self.connection.allowed else 1 if self.connection.permissions else 2

    def _candidates(self, request: Request) -> tuple[CompiledPermission, ...]:
        if self.shortlist is None:
            return self.permissions
        return tuple([self.permissions[position] for position in self.shortlist.positions([request])])

    def first_match(self, request: Request) -> CompiledPermission | None:
        for permission in self._candidates(request):
            if permission.matches(request):
                return permission
        return None

    def jwt_for(self, permission: CompiledPermission, request: Request) -> tuple[JwtRequirement, ...]:
        """Return the JWT requirements for a request that ``permission`` allows.

        Most apps run their GET handler for HEAD. A HEAD request must therefore also meet the requirements for GET,
        unless the permission lists HEAD and comes before those that have them.
        """
        if not self.by_jwt:
            return ()
        requirements = self._requirements_up_to(permission, request, ())
        if not self.by_method or request.method != "HEAD":
            return requirements
        as_get = request.interpreted_as("GET")
        if permission.methods and not self._has_jwt_before(permission, as_get):
            return requirements
        return self._requirements_up_to(self.first_match(as_get), as_get, requirements)

    def _has_jwt_before(self, last: CompiledPermission, as_get: Request) -> bool:
        """Whether a permission before ``last`` requires a JWT for GET, and does not match HEAD."""
        for permission in self._candidates(as_get):
            if permission is last:
                break
            if permission.methods and "HEAD" not in permission.methods and permission.may_require_jwt(as_get):
                return True
        return False

    def _requirements_up_to(
        self, last: CompiledPermission | None, request: Request, requirements: tuple[JwtRequirement, ...]
    ) -> tuple[JwtRequirement, ...]:
        """Add the JWT requirements of ``last``, and of each earlier permission that matches some interpretation of
        the request.

        Otherwise ``/;x/admin`` would bypass the permission for ``/admin``, and its JWT requirement.
        """
        for permission in self._candidates(request):
            if permission is last or permission.may_require_jwt(request):
                requirements += tuple([item for item in permission.requirements if item not in requirements])
            if permission is last:
                break
        return requirements

    def allows_unaltered(
        self, request: Request, overrides: list[str], requirements: tuple[JwtRequirement, ...]
    ) -> bool:
        """Whether every interpretation of the path as it was sent is allowed, with no further JWT requirement."""
        paths = request.unaltered_paths()
        for method in [request.method, *overrides]:
            for path in paths:
                interpretation = request.interpreted_as(method, path)
                permission = self.first_match(interpretation)
                if permission is None or not permission.allow:
                    return False
                if [item for item in self.jwt_for(permission, interpretation) if item not in requirements]:
                    return False
        return bool(paths)

    def explained(self, denial: Decision, request: Request) -> Decision:
        """Return a denial, which says so if the request is refused only as an alias."""
        positions = range(len(self.permissions)) if self.shortlist is None else self.shortlist.positions([request])
        alias = explain_alias(denial.permissions, self.permissions, positions, request)
        if not alias:
            return denial
        return replace(denial, reason=f"{denial.reason}: {alias}", outcome=f"{denial.outcome}: {alias}", alias=alias)

    def denial_by(self, permission: CompiledPermission | None) -> Decision:
        return self.unmatched if permission is None else self.invalid if permission.problem else self.denied


class Policy:
    """An immutable set of compiled intentions, created by :func:`compile_policy`."""

    def __init__(
        self,
        rules: dict[str, dict[SideKey, dict[SideKey, _Rule]]],
        default_allow: bool,
        verifier: JwtVerifier,
        intentions: list[Intention],
    ) -> None:
        """``rules``: by the source's peer (empty for none), the destination and the source."""
        self.default_allow = default_allow
        self._verifier = verifier
        self._rules_by_peer = rules
        self._intentions = intentions
        self._has_capitals = has_capitals(intentions)
        self._spellings: OtherSpellings | None = None
        self._restricted: dict[tuple[str, str, str, str, str], _Rule | None] = {}
        """The results of `_match` in which other spellings may have a part."""
        self._last_query: tuple[Identity, str, str] | None = None
        """The source, service and instance of the last lookup."""
        self._last_rule: _Rule | None = None
        """The result of the last lookup."""
        self._default = Decision(
            default_allow,
            None,
            f"no intention matches: the default is to {'allow' if default_allow else 'deny'}",
        )

    def decide(self, source: Identity, service: str, instance: str) -> Decision:
        """Authorize a connection from ``source`` to ``instance`` (an instance ID, may be empty) of ``service``."""
        rule = self._find(source, service, instance)
        return self._default if rule is None else rule.connection

    def decide_l4(self, source: Identity, service: str, instance: str) -> Decision:
        """Authorize a connection whose requests will not be inspected. L7 intentions deny it."""
        rule = self._find(source, service, instance)
        return self._default if rule is None else rule.l4

    def decide_request(self, source: Identity, service: str, instance: str, request: Request) -> Decision:
        """Authorize an HTTP request by the first matching permission; deny it if none matches.

        If the intention has permissions, the decision includes them. If any permission matches on paths, the path is
        normalized as described in :mod:`proxy.authz.request`, and `Decision.by_path` says which form to forward. If
        any permission matches on methods, the methods in method-override headers must be allowed too.
        """
        rule = self._find(source, service, instance)
        if rule is None:
            return self._default
        if rule.pending is not None:
            rule.compile_permissions(rule.pending)
        if not rule.permissions:
            return (
                self._decide_by_jwt(rule.allowed, rule.requirements, request)
                if rule.requirements
                else rule.connection
            )
        if rule.by_path and request.ambiguity:
            return rule.ambiguous
        claim_headers = self._verifier.claim_header_names
        if rule.headers and claim_headers and not rule.headers.isdisjoint(claim_headers):
            return self._decide_with_claims(rule, request)
        return self._decide_by_permissions(rule, request)

    def _decide_with_claims(self, rule: _Rule, request: Request) -> Decision:
        """Verify the request's tokens first, because permissions match on their claims."""
        wait = self._verifier.read_claims(request, rule.headers, rule.providers)
        decision = self._decide_by_permissions(rule, request)
        if decision.allowed or decision.jwt_reply is not None:
            return decision
        required = decision.intention.jwt if decision.intention is not None else None
        if required is not None and not request.claim_values and self._depends_on_claims(rule, request):
            by_jwt = self._decide_by_jwt(decision, (required,), request)
            if by_jwt.jwt_reply is not None:
                return by_jwt
        return decision if wait is None else replace(decision, key_wait=wait)

    def _depends_on_claims(self, rule: _Rule, request: Request) -> bool:
        """Whether a valid token may be all that a denied request lacks."""
        first = rule.first_match(request)
        for permission, written in zip(rule.permissions, rule.connection.permissions, strict=True):
            if permission.allow or permission is first:
                names = [name.encode() for name in matched_headers([written])]
                if not self._verifier.claim_header_names.isdisjoint(names):
                    return True
            if permission is first:
                break
        return False

    def _decide_by_permissions(self, rule: _Rule, request: Request) -> Decision:
        permission = rule.first_match(request)
        if permission is None or not permission.allow:
            is_alias = permission is not None and permission.restricts_only_as_alias(request)
            return rule.explained(rule.denied, request) if is_alias else rule.denial_by(permission)
        overrides = overriding_methods(request.method, request.headers) if rule.by_method else []
        paths = request.other_paths if rule.by_path else ()
        requirements = rule.jwt_for(permission, request)
        if overrides or paths or request.is_altered:
            decision = self._decide_interpretations(rule, requirements, request, overrides, paths)
        elif requirements:
            decision = self._decide_by_jwt(rule.allowed, requirements, request)
        else:
            return rule.allowed
        may_be_alias = decision.jwt_reply is not None and requirements != permission.requirements
        return rule.explained(decision, request) if may_be_alias else decision

    def _decide_interpretations(
        self,
        rule: _Rule,
        requirements: tuple[JwtRequirement, ...],
        request: Request,
        overrides: list[str],
        paths: tuple[str, ...],
    ) -> Decision:
        """Authorize the other ways in which an app may interpret a request that is allowed as sent."""
        if len(overrides) > OVERRIDES_MAX:
            return rule.denied
        interpretations = [request.interpreted_as(method) for method in overrides]
        interpretations += [
            request.interpreted_as(method, path) for method in [request.method, *overrides] for path in paths
        ]
        for position, interpretation in enumerate(interpretations):
            permission = rule.first_match(interpretation)
            if permission is None or not permission.allow:
                return rule.denial_by(permission) if position < len(overrides) else rule.ambiguous
            requirements += tuple(
                [item for item in rule.jwt_for(permission, interpretation) if item not in requirements]
            )
        allowed = rule.allowed
        if rule.by_path and request.is_altered and rule.allows_unaltered(request, overrides, requirements):
            allowed = replace(allowed, by_path=False)
        return self._decide_by_jwt(allowed, requirements, request) if requirements else allowed

    def _decide_by_jwt(
        self, allowed: Decision, requirements: tuple[JwtRequirement, ...], request: Request
    ) -> Decision:
        """Return the decision for a request that is allowed if its JWT meets the requirements."""
        try:
            edit = self._verifier.verify(request, requirements)
        except JwtRejected as error:
            reason = f"{allowed.reason}, but {error}"
            outcome = f"{allowed.outcome}, but {error}"
            return Decision(
                False,
                allowed.intention,
                reason,
                allowed.permissions,
                error.reply(),
                key_wait=error.wait,
                outcome=outcome,
            )
        return Decision(
            True,
            allowed.intention,
            allowed.reason,
            allowed.permissions,
            edit=edit,
            by_path=allowed.by_path,
            outcome=allowed.outcome,
        )

    def _find(self, source: Identity, service: str, instance: str) -> _Rule | None:
        last = self._last_query
        if last is not None and last[0] is source and last[1] == service and last[2] == instance:
            return self._last_rule  # consecutive requests often come from the same caller
        rule = self._look_up(source, service, instance)
        self._last_query, self._last_rule = (source, service, instance), rule
        return rule

    def _look_up(self, source: Identity, service: str, instance: str) -> _Rule | None:
        if source.peer:
            rule = self._match(source.peer, source.service, "", service, instance)
            return rule or _no_peer_intention(source.peer)
        rule = self._match("", source.service, source.instance, service, instance)
        if rule is None or not source.cluster:
            return rule
        # An instance with the same ID in another datacenter is a different one, or the intention was replicated from
        # there. So an instance's intention may restrict such a caller, but must not grant it anything.
        for_service = self._match("", source.service, "", service, instance)
        limit = for_service.strictness if for_service is not None else 2 if self.default_allow else 0
        return rule if rule.strictness < limit else for_service

    def _match(self, peer: str, source: str, source_instance: str, service: str, instance: str) -> _Rule | None:
        rule = _match_exactly(self._rules_by_peer.get(peer, {}), source, source_instance, service, instance)
        if not self._has_capitals and source.islower() and service.islower():
            return rule
        is_allowed = rule.connection.allowed if rule is not None else self.default_allow and not peer
        if not is_allowed:
            return rule
        key = (peer, source, source_instance, service, instance)
        if key not in self._restricted:
            if len(self._restricted) >= RESTRICTED_PAIRS_MAX:
                self._restricted.clear()
            self._restricted[key] = self._restrict(rule, peer, (source, source_instance), (service, instance))
        return self._restricted[key]

    def _restrict(self, rule: _Rule | None, peer: str, source: Side, destination: Side) -> _Rule | None:
        """Apply the intentions in other spellings to a rule that allows calls, or to a default of allow."""
        if self._spellings is None:
            self._spellings = OtherSpellings(self._intentions)
        granted = rule.connection.intention if rule is not None else None
        remaining = restricted(granted, self._spellings.restrictions(peer, source, destination))
        return rule if remaining is None or remaining is granted else _compile(remaining)


def _match_exactly(
    rules: dict[SideKey, dict[SideKey, _Rule]], source: str, source_instance: str, service: str, instance: str
) -> _Rule | None:
    for destination in ((service, instance), service, WILDCARD):
        by_source = rules.get(destination)
        if by_source is not None:
            rule = by_source.get((source, source_instance)) or by_source.get(source) or by_source.get(WILDCARD)
            if rule is not None:
                return rule
    return None


def denied_on_tcp_port(decision: Decision, port: str) -> Decision:
    """Return the decision for a call with HTTP permissions to a named port whose protocol is TCP."""
    return Decision(False, decision.intention, f"{decision.reason}, but port {port} has the protocol tcp: denied")


def _no_peer_intention(peer: str) -> _Rule:
    denied = Decision(False, None, f"no intention for peer {peer} matches, or the service is not exported to it")
    return _Rule(denied, denied, (), denied, denied, denied, denied, denied)


def compile_policy(
    intentions: Iterable[Intention], default_allow: bool, verifier: JwtVerifier | None = None, port: str | None = None
) -> Policy:
    """Compile ``intentions``; ``default_allow`` applies when none matches.

    ``verifier`` verifies the JWTs that intentions require; without it, no JWT is accepted. An intention without a
    valid action denies calls, and so does a permission that cannot be compiled. The state machine stores one
    intention per source and destination; if there were two, the stricter one would apply.

    ``port`` is the destination's port (`for_port`). If it is not known, every intention with ``Ports`` denies.
    """
    rules: dict[str, dict[SideKey, dict[SideKey, _Rule]]] = {}
    rows = list(intentions if port is None else for_port(intentions, port))
    for intention in rows:
        rule = _compile(intention)
        by_destination = rules.setdefault(intention.source_peer, {})
        by_source = by_destination.setdefault(_key(intention.destination_name, intention.destination_service), {})
        key = _key(intention.source_name, intention.source_service)
        existing = by_source.get(key)
        if existing is None or rule.strictness < existing.strictness:
            by_source[key] = rule
    return Policy(
        rules,
        default_allow,
        verifier or JwtVerifier(unavailable_reason="JWT verification is not available here"),
        rows,
    )


def _key(name: str, service: str) -> SideKey:
    return name if name == WILDCARD or not service else (service, name)


def _side(name: str, service: str) -> str:
    return f"{service}:{name}" if service and name != WILDCARD else name


def _compile(intention: Intention) -> _Rule:
    label = (
        f"{intention.source_reference} => "
        f"{_side(intention.destination_name, intention.destination_service)} "
        f"(ID: {intention.id}, Precedence: {precedence(intention)})"
    )
    if intention.ports and intention.action == DENY:
        verb = "denies" if intention.denies else "allows only"
        outcome = f"it {verb} {describe_ports(intention.ports)}"
        denied = Decision(False, intention, f"matched intention: {label}: {outcome}", outcome=outcome)
        return _Rule(denied, denied, (), denied, denied, denied, denied, denied)
    if intention.action in (ALLOW, ALLOW_JWT) and intention.jwt is not None and not intention.permissions:
        return _compile_jwt_only(intention, intention.jwt, label)
    if intention.permissions:
        if intention.action == DENY:
            connection = Decision(False, intention, f"denied: both an action and permissions are set: {label}")
        else:
            per_request = "authorized per request"
            connection = Decision(
                True,
                intention,
                f"matched L7 intention: {label}: {per_request}",
                intention.permissions,
                outcome=per_request,
            )
    elif intention.action in (ALLOW, DENY):
        connection = Decision(
            intention.action == ALLOW, intention, f"matched intention: {intention.action.upper()} {label}"
        )
    else:
        connection = Decision(False, intention, f"invalid intention, denied: action {intention.action!r}: {label}")
    if not connection.permissions:
        return _Rule(connection, connection, (), connection, connection, connection, connection, connection)

    matches = [permission.http for permission in intention.permissions]
    by_path = any(map(matches_on_path, matches))

    def decision(
        allowed: bool, outcome: str, prefix: str = "", ambiguous: bool = False, by_deny: bool = False
    ) -> Decision:
        reason = f"matched L7 intention: {label}: {prefix}{outcome}"
        return Decision(
            allowed,
            intention,
            reason,
            intention.permissions,
            by_path=by_path,
            ambiguous=ambiguous,
            by_deny_permission=by_deny,
            outcome=outcome,
        )

    return _Rule(
        connection=connection,
        l4=decision(False, "its permissions apply only to HTTP requests", "denied: "),
        permissions=(),
        allowed=decision(True, "a permission allows the request"),
        denied=decision(False, "a permission denies the request", by_deny=True),
        unmatched=decision(False, "no permission covers the request"),
        ambiguous=decision(False, "the request's path is ambiguous", "denied: ", ambiguous=True),
        invalid=decision(False, "the permission is invalid", "denied: "),
        by_path=by_path,
        by_method=any(match.methods for match in matches),
        pending=intention,
    )


def _compile_jwt_only(intention: Intention, jwt: JwtRequirement, label: str) -> _Rule:
    """Return the decisions of an intention that allows every request with a valid JWT."""
    permissions = (Permission(ALLOW_JWT, jwt=jwt),)
    outcome = "each request needs a JWT"
    connection = Decision(
        True, intention, f"matched intention: ALLOW {label}: {outcome}", permissions, outcome=outcome
    )
    outcome = "it needs an HTTP request with a token"
    denied = Decision(
        False, intention, f"matched intention: {label}: denied: {outcome}", permissions, outcome=outcome
    )
    # No permission matches on the path, so it is forwarded unchanged.
    allowed = Decision(True, intention, f"matched intention: ALLOW {label}")
    return _Rule(connection, denied, (), allowed, denied, denied, denied, denied, requirements=(jwt,))
