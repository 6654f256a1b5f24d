"""Selects the callers that complete a TLS handshake in the mesh listener's common filter chain. Pure.

Envoy evaluates RBAC only on a TCP caller's first byte, and passes on whatever the app sends before that. So services
that are denied must already fail here. Envoy checks only the URI SAN, which does not name the instance.

Envoy counts a rejected handshake in ``ssl.fail_verify_san``, and not in ``rbac.denied``. With a bootstrap from
``lictor connect envoy``, its access log has ``SAN_matcher`` in ``downstream_transport_failure_reason``. With another
bootstrap or a format of your own, put ``%DOWNSTREAM_TRANSPORT_FAILURE_REASON%`` in the format.
"""

from node.api.envoy import lua, rbac
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import EnvoyConfig, extension

_ALL_OTHERS = """local prefix, denied, revoked = {prefix}, {denied}, {revoked}
function envoy_match(uri)
  return uri:sub(1, #prefix) == prefix and not denied[uri:lower()] and not revoked[uri]
end
"""


def admitted_names(snapshot: Snapshot, access: rbac.Access, *, http: bool) -> list[EnvoyConfig]:
    """Return matchers for the URI SAN, of which one must match."""
    prefix = _cluster_prefix(snapshot)
    if http:
        return [{"prefix": prefix}]

    allowed = {item.source for item in access.decisions if item.grant.rules}
    revoked = {row.value for row in snapshot.revocations if row.kind == "service"}
    named = {service for service, _ in allowed - {rbac.ANY_CALLER}} - revoked
    names: list[EnvoyConfig] = [{"exact": uri} for uri in sorted(_uris(named, snapshot))]
    if rbac.ANY_CALLER not in allowed:
        return names or [{"exact": unmatchable_name(snapshot)}]  # an empty list would match every name

    denied = {item.source[0] for item in access.decisions if not item.grant.rules and not item.source[1]}
    if not denied and not revoked:
        return [{"prefix": prefix}]
    return [*names, _all_others(prefix, _uris(denied, snapshot), _uris(revoked, snapshot))]


def unmatchable_name(snapshot: Snapshot) -> str:
    """Return a name that no certificate has."""
    return f"spiffe://{snapshot.self.trust_domain}/nobody"


def _cluster_prefix(snapshot: Snapshot) -> str:
    domain = snapshot.self.trust_domain
    if any(row.trust_domain == domain for row in snapshot.linked_trust):
        return rbac.spiffe_uri("", snapshot)  # datacenters that share a trust domain may also share a root
    return f"spiffe://{domain}/"


def _uris(services: set[str], snapshot: Snapshot) -> set[str]:
    return {rbac.spiffe_uri(service, snapshot) for service in services}


def _all_others(prefix: str, denied: set[str], revoked: set[str]) -> EnvoyConfig:
    """Envoy's other matchers have no negation. As in RBAC, a denial covers every spelling of its service."""
    any_case = {uri.lower() for uri in denied}
    code = _ALL_OTHERS.format(prefix=lua.string(prefix), denied=lua.set_of(any_case), revoked=lua.set_of(revoked))
    kind = "envoy.extensions.string_matcher.lua.v3.Lua"
    return {"custom": extension("envoy.string_matcher.lua", kind, source_code={"inline_string": code})}
