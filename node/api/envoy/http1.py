"""Envoy's HTTP/1.x options and limits, chosen to accept what a Lictor sidecar accepts. Pure."""

from node.api.envoy.types import EnvoyConfig
from proxy.http.options import HttpOptions

UPGRADES = ("websocket", "tcp", "spdy/3.1")
"""Allowed upgrade protocols; Docker and Kubernetes clients use the last two. Envoy supports no wildcard here."""
_IGNORED_UPGRADES = ("tls/", "http/")
"""Upgrade offers that are ignored, as RFC 9110, section 7.8, allows. Apache HttpClient offers TLS."""
_LIMITS = HttpOptions()
_HEADERS_ADDED = 16
"""Headroom for headers that sidecars along the path may have added."""
HEADERS_KB_MAX = _LIMITS.head_bytes_max // 1024 + 4
REQUEST_HEADERS_MAX = _LIMITS.header_count_max + _HEADERS_ADDED
RESPONSE_HEADERS_MAX = _LIMITS.response_header_count_max + _HEADERS_ADDED


def server_options(service: str, *, trailers: bool = True) -> EnvoyConfig:
    """Return a connection manager's ``http_protocol_options``. ``service`` is the default host for HTTP/1.0."""
    return {
        "accept_http_10": True,
        "default_host_for_http_10": service,
        "enable_trailers": trailers,
        "ignore_http_11_upgrade": [{"prefix": item, "ignore_case": True} for item in _IGNORED_UPGRADES],
    }
