"""Compiles intentions and revocations to Envoy RBAC. Pure.

Lictor applies only the intention with the highest precedence, while RBAC with action ALLOW admits a caller that any
policy covers. Each allowing intention therefore becomes a policy for its sources, minus those that an intention of
higher precedence covers.

A service is matched by its URI SAN (SPIFFE ID), an instance by its certificate's subject, and a certificate by its
serial number. The listener stores the subject and serial number in filter state for RBAC (:data:`SUBJECT_KEY`,
:data:`SERIAL_KEY`).
"""

from collections import Counter
from collections.abc import Iterable

import msgspec
from cryptography import x509
from cryptography.x509.oid import NameOID

from node.api.envoy.applicable_intentions import intentions_for
from node.api.envoy.grants import EVERYTHING, NOTHING, Grant, grant_of, token_hint_of
from node.api.envoy.permissions import headers_used
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import ANY, NETWORK_RBAC_TYPE, EnvoyConfig
from node.host.x509 import common_name
from proxy.authz.other_spellings import source_of
from raftstate.model.proxy.sidecar import Endpoint
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.hosts import ANY_SUFFIX
from raftstate.model.rows.intention import ALLOW, ALLOW_JWT, DENY, WILDCARD, Intention, precedence
from raftstate.model.rows.jwt import JwtForwarding, JwtRequirement
from raftstate.model.values.header_names import folded_name
from raftstate.model.values.identity import SpiffeId
from raftstate.model.values.name_case import name_key

Source = tuple[str, str]
"""(service, instance id); the instance is empty for a whole service, and the service is ``*`` for anyone."""

SUBJECT_KEY = "lictor.peer_subject"
SERIAL_KEY = "lictor.peer_serial"
ANY_CALLER: Source = (WILDCARD, "")


class Decision(msgspec.Struct, frozen=True):
    """The access that the highest-precedence intention grants to a source."""

    source: Source
    grant: Grant
    per_request: bool
    """Whether the decision is made for each request instead of for the connection."""
    shadows: tuple[Source, ...]
    """Narrower sources that a higher-precedence intention overrides."""
    token_hint: Grant = NOTHING
    """The requests that may lack only a valid JWT; see :mod:`node.api.envoy.token_hints`."""


class Access(msgspec.Struct, frozen=True):
    """Callers that may reach this instance."""

    policies: dict[str, EnvoyConfig]
    """RBAC policies with action ALLOW, by a name that identifies the source."""
    http: bool
    """Whether a policy depends on requests."""
    headers: bool
    """Whether a policy depends on headers."""
    decisions: tuple[Decision, ...]


def decisions(snapshot: Snapshot) -> list[Decision]:
    """Return the decisions about callers; the first that covers a caller applies."""
    result: list[Decision] = []
    decided_sources: dict[Source, None] = {}
    by_service: dict[str, list[Source]] = {}
    providers = {provider.name for provider in snapshot.jwt_providers}
    claims = frozenset(folded_name(name) for item in snapshot.jwt_providers for name in item.forwarding.header_names)
    intentions = [_fail_closed(item, providers) for item in _applicable_intentions(snapshot)]
    rules = [(source_of(item), _action(item), item.permissions, item.jwt) for item in intentions]
    if snapshot.default_allow:
        rules.append((ANY_CALLER, ALLOW, (), None))
    for source, action, permissions, jwt in rules:
        service, instance = source
        if source in decided_sources or (service, "") in decided_sources or ANY_CALLER in decided_sources:
            continue
        if source == ANY_CALLER:
            shadows = tuple(decided_sources)
        else:
            shadows = () if instance else tuple(by_service.get(service, ()))
        decided_sources[source] = None
        by_service.setdefault(service, []).append(source)
        grant = NOTHING if action == DENY else grant_of(permissions, jwt)
        hint = NOTHING if action == DENY else token_hint_of(permissions, jwt, claims)
        result.append(Decision(source, grant, bool(permissions or jwt), shadows, hint))
    return result


def _fail_closed(intention: Intention, providers: set[str]) -> Intention:
    """Return an intention without ``AllowMissing`` where it names a provider that is not known yet.

    Envoy does not look for such a provider's JWTs, so it would treat an invalid one as missing.
    """

    def strict(required: JwtRequirement | None) -> JwtRequirement | None:
        if required is None or all(use.name in providers for use in required.providers):
            return required
        return msgspec.structs.replace(required, allow_missing=False)

    if intention.jwt is None and not any(item.jwt for item in intention.permissions):
        return intention
    permissions = tuple(msgspec.structs.replace(item, jwt=strict(item.jwt)) for item in intention.permissions)
    return msgspec.structs.replace(intention, permissions=permissions, jwt=strict(intention.jwt))


class DecisionIndex:
    """Finds the decisions about one service without reading all the others."""

    def __init__(self, decided: Iterable[Decision]) -> None:
        self._all = list(decided)
        self._by_service: dict[str, list[Decision]] = {}
        for item in self._all:
            self._by_service.setdefault(name_key(item.source[0]), []).append(item)
        self._wildcard = self._by_service.pop(WILDCARD, [])

    def about(self, service: str) -> list[Decision]:
        """Return the decisions that may apply to a service's instances; all if ``service`` is empty."""
        if not service:
            return self._all
        own = self._by_service.get(name_key(service), [])
        shadows = tuple(item.source for item in own)
        return [*own, *(msgspec.structs.replace(item, shadows=shadows) for item in self._wildcard)]


def policies_for(service: str, decided: Iterable[Decision], snapshot: Snapshot) -> dict[str, EnvoyConfig]:
    """Return RBAC policies with action ALLOW. If ``service`` is set, return only those for its instances."""
    decided = DecisionIndex(decided).about(service)
    restricted = {item.source for item in decided if item.grant.parts != EVERYTHING.parts}
    shared = _shared_by_spellings(decided, restricted)
    return {
        _label(item.source): {
            "permissions": item.grant.rules,
            "principals": [
                _excluding(
                    principal(item.source, snapshot, any_case=item.source in shared),
                    [principal(source, snapshot, any_case=source in restricted) for source in item.shadows],
                )
            ],
        }
        for item in decided
        if item.grant.rules
    }


def _shared_by_spellings(decided: list[Decision], restricted: set[Source]) -> set[Source]:
    """Return the restricted sources whose grant also goes to the spellings that no intention names.

    That requires that those would otherwise have full access, and that no second spelling has a decision.
    """
    if not decided or decided[-1].source != ANY_CALLER or ANY_CALLER in restricted:
        return set()
    spellings = Counter(map(name_key, {item.source[0] for item in decided}))
    return {
        (service, instance)
        for service, instance in restricted
        if spellings[name_key(service)] == 1 and not (instance and (service, "") in restricted)
    }


def access(snapshot: Snapshot) -> Access:
    """Compile the intentions of this instance."""
    decided = decisions(snapshot)
    http = any(item.per_request for item in decided)
    forwards_claims = any(provider.forwarding != JwtForwarding() for provider in snapshot.jwt_providers)
    headers = forwards_claims or any(item.grant.headers for item in decided)
    return Access(policies_for("", decided, snapshot), http, headers, tuple(decided))


def matched_headers(snapshot: Snapshot) -> set[str]:
    """Return the names of the headers that this instance's intentions depend on, whether enforced or audited."""
    return headers_used(permission for item in _applicable_intentions(snapshot) for permission in item.permissions)


def shadow(snapshot: Snapshot, *, http: bool) -> list[Decision]:
    """Return the decisions that would apply without audit mode.

    If ``http`` is false, L7 intentions allow nothing, because there are no requests to authorize.
    """
    return [
        decision if http or not decision.per_request else msgspec.structs.replace(decision, grant=NOTHING)
        for decision in decisions(snapshot)
    ]


def revoked(snapshot: Snapshot, service: str = "") -> dict[str, EnvoyConfig]:
    """Return RBAC policies with action DENY for revoked identities. For ``service``, see :func:`policies_for`."""
    policies = {}
    for revocation in snapshot.revocations:
        revoked_service = {"service": revocation.value, "instance": revocation.service}.get(revocation.kind, "")
        if service and revoked_service not in ("", service):
            continue
        principals = _revoked_principals(revocation, snapshot)
        if principals:
            source = (revocation.service, revocation.value) if revocation.service else (revocation.value, "")
            policies[f"{revocation.kind} {_label(source)}"] = {
                "permissions": [ANY],
                "principals": principals,
            }
    return policies


def denial_filter(policies: dict[str, EnvoyConfig]) -> EnvoyConfig:
    """Return the configuration of the network filter that closes the connections which match a policy."""
    return {"@type": NETWORK_RBAC_TYPE, "stat_prefix": "revoked", "rules": {"action": "DENY", "policies": policies}}


def is_revoked(service: str, instance: str, revocations: Iterable[Revocation], node: str = "") -> bool:
    """Whether an instance is revoked."""
    return any(row.revokes(service, instance, node) for row in revocations)


def is_endpoint_revoked(endpoint: Endpoint, snapshot: Snapshot) -> bool:
    """Whether an upstream's instance is revoked by its own cluster."""
    return is_revoked(endpoint.service, endpoint.service_id, snapshot.revocations_of(endpoint.cluster), endpoint.node)


def principal(source: Source, snapshot: Snapshot, *, any_case: bool = False) -> EnvoyConfig:
    """Return the RBAC principal of a source; with ``any_case``, of every spelling of its service."""
    service, instance = source
    if source == ANY_CALLER:
        return ANY
    service_principal = _uri_is(spiffe_uri(service, snapshot), any_case=any_case)
    if not instance:
        return service_principal
    if not any_case:
        return {"and_ids": {"ids": [service_principal, instance_is(service, instance)]}}
    uid = _format_subject(x509.NameAttribute(NameOID.USER_ID, instance))
    return {"and_ids": {"ids": [service_principal, _filter_state_is(SUBJECT_KEY, {"prefix": uid + ",CN="})]}}


def spiffe_uri(service: str, snapshot: Snapshot) -> str:
    """Return the URI SAN of the service's certificates."""
    sidecar = snapshot.self
    return SpiffeId(trust_domain=sidecar.trust_domain, service=service, datacenter=sidecar.datacenter).uri()


def subject(service: str, instance: str) -> str:
    """Return the subject of an instance's certificate as Envoy prints it (RFC 2253: last part first)."""
    return _format_subject(common_name(service), x509.NameAttribute(NameOID.USER_ID, instance))


def _format_subject(*parts: x509.NameAttribute[str]) -> str:
    """Return a subject as Envoy's BoringSSL prints it: non-ASCII characters as hexadecimal bytes of UTF-8."""
    text = x509.Name(parts).rfc4514_string()
    return "".join(item if item.isascii() else "".join(f"\\{byte:02X}" for byte in item.encode()) for item in text)


def _applicable_intentions(snapshot: Snapshot) -> list[Intention]:
    sidecar = snapshot.self
    # For sources in peers, see `node.api.envoy.remote_callers`.
    local = [intention for intention in snapshot.intentions if not intention.source_peer]
    applicable = intentions_for(sidecar.service, sidecar.service_id, local, snapshot.default_allow)
    return sorted(applicable, key=lambda item: (-precedence(item), source_of(item), _strictness(item)))


def _strictness(item: Intention) -> int:
    if _action(item) == DENY:
        return 0
    return 1 if item.permissions else 2


def _action(item: Intention) -> str:
    """Return allow or deny; an intention with neither action nor permissions denies."""
    allows = item.action == ALLOW or (item.action == ALLOW_JWT and item.jwt is not None)
    return ALLOW if allows or (item.permissions and item.action != DENY) else DENY


def _label(source: Source) -> str:
    """Return a unique name for a source: names may contain colons."""
    service, instance = (part.replace("\\", "\\\\").replace(":", "\\:") for part in source)
    return f"{service}:{instance}" if instance else service


def _excluding(rule: EnvoyConfig, others: list[EnvoyConfig]) -> EnvoyConfig:
    if not others:
        return rule
    excluded = others[0] if len(others) == 1 else {"or_ids": {"ids": others}}
    return {"and_ids": {"ids": [rule, {"not_id": excluded}]}}


def _revoked_principals(item: Revocation, snapshot: Snapshot) -> list[EnvoyConfig]:
    if item.kind == "service":
        return [_uri_is(spiffe_uri(item.value, snapshot))]
    if item.kind == "serial" and item.value.endswith(ANY_SUFFIX):
        return [_filter_state_is(SERIAL_KEY, {"prefix": item.value.removesuffix(ANY_SUFFIX).replace(":", "")})]
    if item.kind == "serial":
        digits = item.value.replace(":", "").lower()
        # Envoy prints the number without separators, and may omit a leading zero.
        return [_filter_state_is(SERIAL_KEY, {"exact": form}) for form in sorted({digits, digits.lstrip("0")})]
    if item.kind == "instance" and item.service:
        return [principal((item.service, item.value), snapshot)]
    if item.kind == "instance":
        # Match any service: the subject is UID=<instance>,CN=<service>, and the UID is escaped.
        uid = _format_subject(x509.NameAttribute(NameOID.USER_ID, item.value))
        return [
            _filter_state_is(SUBJECT_KEY, {"prefix": uid + ",CN="}),
            _filter_state_is(SUBJECT_KEY, {"exact": uid}),
        ]
    return []


def instance_is(service: str, instance: str) -> EnvoyConfig:
    """Return the RBAC principal of an instance of any service, by its certificate's subject."""
    return _filter_state_is(SUBJECT_KEY, {"exact": subject(service, instance)})


def _uri_is(uri: str, *, any_case: bool = False) -> EnvoyConfig:
    match: EnvoyConfig = {"exact": uri, "ignore_case": True} if any_case else {"exact": uri}
    return {"authenticated": {"principal_name": match}}


def _filter_state_is(key: str, match: EnvoyConfig) -> EnvoyConfig:
    return {"filter_state": {"key": key, "string_match": match}}
