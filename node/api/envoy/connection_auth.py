"""Keeps connection-based authentication (NTLM, Negotiate) from leaking to an Envoy's other clients. Pure."""

from node.api.envoy.types import EnvoyConfig, header_matches, state_filter

_SCHEMES = "(?i)(NTLM|Negotiate|Nego2|Kerberos)( .*)?"
HAS_CONNECTION_AUTH: EnvoyConfig = {
    "or_matcher": {"predicate": [header_matches(name, _SCHEMES) for name in ("authorization", "proxy-authorization")]}
}
_CLIENT_FILTER_STATE: EnvoyConfig = {
    "object_key": "lictor.login",
    "factory_key": "envoy.hashable_string",
    "format_string": {"text_format_source": {"inline_string": "%CONNECTION_ID%"}},
    "shared_with_upstream": "ONCE",
}

DEDICATED_CONNECTION_FILTER = state_filter("logins", HAS_CONNECTION_AUTH, _CLIENT_FILTER_STATE)
"""The HTTP filter that sends requests with these schemes over upstream connections dedicated to their client.

Envoy shares a connection only among requests whose filter state has the same hash. A later request without
credentials uses a shared, unauthenticated connection, so the app asks for credentials again.
"""
