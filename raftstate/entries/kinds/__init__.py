"""The kinds of configuration entries. Every list of kinds in Lictor is derived from `KINDS`."""

from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.entries.kinds.certificates import FILE_SYSTEM_CERTIFICATE, INLINE_CERTIFICATE
from raftstate.entries.kinds.definition import Kind
from raftstate.entries.kinds.exported_services import EXPORTED_SERVICES
from raftstate.entries.kinds.http_route import HTTP_ROUTE
from raftstate.entries.kinds.ingress_gateway import INGRESS_GATEWAY
from raftstate.entries.kinds.jwt_provider import JWT_PROVIDER
from raftstate.entries.kinds.mesh import MESH
from raftstate.entries.kinds.proxy_defaults import PROXY_DEFAULTS
from raftstate.entries.kinds.request_limits import REQUEST_LIMITS
from raftstate.entries.kinds.request_tests import REQUEST_TESTS
from raftstate.entries.kinds.service_defaults import SERVICE_DEFAULTS
from raftstate.entries.kinds.service_intentions import SERVICE_INTENTIONS
from raftstate.entries.kinds.service_resolver import SERVICE_RESOLVER
from raftstate.entries.kinds.service_router import SERVICE_ROUTER
from raftstate.entries.kinds.service_splitter import SERVICE_SPLITTER
from raftstate.entries.kinds.tcp_route import TCP_ROUTE
from raftstate.entries.kinds.terminating_gateway import TERMINATING_GATEWAY

KINDS: dict[str, Kind] = {
    kind.name: kind
    for kind in (
        SERVICE_ROUTER,
        SERVICE_SPLITTER,
        SERVICE_RESOLVER,
        SERVICE_DEFAULTS,
        PROXY_DEFAULTS,
        SERVICE_INTENTIONS,
        API_GATEWAY,
        HTTP_ROUTE,
        TCP_ROUTE,
        INLINE_CERTIFICATE,
        FILE_SYSTEM_CERTIFICATE,
        ACME_CERTIFICATE,
        INGRESS_GATEWAY,
        TERMINATING_GATEWAY,
        JWT_PROVIDER,
        MESH,
        EXPORTED_SERVICES,
        REQUEST_LIMITS,
        REQUEST_TESTS,
    )
}
"""By name, in the order of exported files."""

UNSUPPORTED_KINDS: dict[str, str] = {
    "bound-api-gateway": "",
    "control-plane-request-limit": "set request_limits in the servers' configuration, and remove the entry",
    "rate-limit": "set request_limits in the servers' configuration; for a service, use a request-limits entry",
    "inference-gateway": "route to the model's API through a terminating-gateway, and remove the entry",
    "sameness-group": "name each peer in exported-services, intentions and failover targets, and remove the entry",
}
"""Consul's other kinds, each with advice for the user.

The advice is empty for a kind that Consul generates itself. When you add one of these kinds to `KINDS`, remove it
here.
"""


def unknown_kind(kind: str) -> str:
    """Return the error message for an unsupported or unknown kind."""
    if advice := UNSUPPORTED_KINDS.get(kind):
        return f"{kind} entries are not supported: {advice}"
    return f"unknown kind {kind[:80]!r}; known: {', '.join(KINDS)}"


def stored_kinds() -> tuple[str, ...]:
    """Return the kinds that are stored as configuration entries."""
    return tuple(name for name, kind in KINDS.items() if kind.stored)


def kinds_at(level: int) -> list[str]:
    """Return the kinds that all servers at a feature level support, in the order in which errors list them."""
    return sorted(name for name, kind in KINDS.items() if kind.level <= level)
