"""The filter that removes headers and trailers which an app could mistake for trusted ones. Pure.

CGI-like apps read ``_`` and ``.`` in a header name as ``-``, and some servers present trailers as headers.
"""

from node.api.envoy.permissions import other_spellings
from node.api.envoy.types import EnvoyConfig, extension
from proxy.matching.method_override import OVERRIDE_HEADERS

_FORGED_TRAILERS = (
    "x-(?:forwarded|envoy|lictor)-.*|forwarded|x-real-ip",
    b"|".join(OVERRIDE_HEADERS).decode(),
)
"""Two expressions, because Envoy allows only short ones unless its bootstrap raises the limit."""


def removal_filter(*, trailers: bool = True) -> EnvoyConfig:
    """Return the filter that removes forged headers and trailers.

    If ``trailers`` is false, it removes all request trailers, because Envoy has no HTTP/2 option for that. The
    connection manager itself replaces ``X-Forwarded-Client-Cert``, but only in that spelling.
    """
    patterns = [pattern.replace("-", "[-_.]") for pattern in _FORGED_TRAILERS] if trailers else [".*"]
    mutations = {
        "request_mutations": [{"remove": name} for name in other_spellings("x-forwarded-client-cert")],
        "request_trailers_mutations": [
            {"remove_on_match": {"key_matcher": {"safe_regex": {"regex": pattern}}}} for pattern in patterns
        ],
    }
    # As a TypedStruct, because the oldest supported protobuf bindings may predate these fields.
    return extension(
        "forged-headers",
        "xds.type.v3.TypedStruct",
        type_url="type.googleapis.com/envoy.extensions.filters.http.header_mutation.v3.HeaderMutation",
        value={"mutations": mutations},
    )
