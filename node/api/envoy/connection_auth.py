"""Keeps connection-based authentication (NTLM, Negotiate) from leaking to an Envoy's other clients. Pure."""

from __future__ import annotations

from node.api.envoy.types import EnvoyConfig, extension

_SCHEMES = "(?i)(NTLM|Negotiate|Nego2|Kerberos)( .*)?"
_AUTH_HEADERS = ("authorization", "proxy-authorization")
_HAS_CONNECTION_AUTH: list[EnvoyConfig] = [
    {
        "single_predicate": {
            "input": extension(field, "envoy.type.matcher.v3.HttpRequestHeaderMatchInput", header_name=field),
            "value_match": {"safe_regex": {"google_re2": {}, "regex": _SCHEMES}},
        }
    }
    for field in _AUTH_HEADERS
]
_SKIP = extension("skip", "envoy.extensions.filters.common.matcher.action.v3.SkipFilter")
_CLIENT_FILTER_STATE: EnvoyConfig = {
    "object_key": "lictor.login",
    "factory_key": "envoy.hashable_string",
    "format_string": {"text_format_source": {"inline_string": "%CONNECTION_ID%"}},
    "shared_with_upstream": "ONCE",
}

_NO_CONNECTION_AUTH: EnvoyConfig = {
    "predicate": {"not_matcher": {"or_matcher": {"predicate": _HAS_CONNECTION_AUTH}}},
    "on_match": {"action": _SKIP},
}
DEDICATED_CONNECTION_FILTER = extension(
    "logins",
    "envoy.extensions.common.matching.v3.ExtensionWithMatcher",
    xds_matcher={"matcher_list": {"matchers": [_NO_CONNECTION_AUTH]}},
    extension_config=extension(
        "own-connection",
        "envoy.extensions.filters.http.set_filter_state.v3.Config",
        on_request_headers=[_CLIENT_FILTER_STATE],
    ),
)
"""The HTTP filter that sends requests with these schemes over upstream connections dedicated to their client.

Envoy shares a connection only among requests whose filter state has the same hash. A later request without
credentials uses a shared, unauthenticated connection, so the app asks for credentials again.
"""
