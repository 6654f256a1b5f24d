"""The configuration from which a listener's filters are built."""

from collections.abc import Callable, Mapping
from typing import Protocol

import msgspec

from proxy.authz import Decision, JwtVerifier, Request
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.limits.fair_shares import FairShares
from proxy.limits.rate_limiter import RequestLimiter
from proxy.matching.hostnames import Hostnames
from proxy.message.local_reply import LocalReply
from proxy.router.mirror import Mirrors
from proxy.router.route_history import RouteHistory
from proxy.router.router import Router
from proxy.telemetry.access_log import Observer
from proxy.telemetry.tracing import Tracer
from raftstate.model.proxy.gateway_filters import ClientAddresses
from raftstate.model.proxy.normalization import RequestNormalization
from raftstate.model.proxy.request_tests import RequestTests
from raftstate.model.proxy.sidecar import CallerTrust, SidecarSelf
from raftstate.model.values.identity import Identity


class RequestAuthorizer(Protocol):
    """Authorizes requests against the current intentions."""

    def authorize_request(self, identity: Identity, request: Request) -> Decision:
        """Authorize one request from ``identity``."""


class IngressSettings(msgspec.Struct, frozen=True):
    """Settings specific to an ingress gateway's listener."""

    client_requests: FairShares
    """The requests in flight, by client."""
    acme_challenges: Mapping[bytes, str] = msgspec.field(default_factory=dict)
    """The responses to pending HTTP-01 challenges, by path."""
    hostname: str = ""
    port_hostnames: Hostnames | None = None
    """The hostnames of all listeners on the same port, if there are several."""
    route_history: RouteHistory | None = None


class FilterContext(msgspec.Struct, frozen=True):
    """The configuration of one listener's pipeline. A filter is built only if the fields that it needs are set."""

    service: str
    """The destination, as local replies and the access log name it."""
    me: SidecarSelf | None = None
    """This proxy's own registration."""
    ingress: IngressSettings | None = None
    """Set if the clients are outside the mesh."""
    authorizer: RequestAuthorizer | None = None
    """Set if the clients are mesh services, whose requests need an intention."""
    is_exposed: Callable[[str], bool] | None = None
    """Returns whether a path is exposed. Set only at a port without mTLS."""
    router: Router | None = None
    """Set if requests are routed to the mesh."""
    router_of: Callable[[str], Router | None] | None = None
    """Returns an upstream's router by name. Set where external authorization applies."""
    has_routes: bool = False
    routes_need_jwt: bool = False
    route_filters: frozenset[object] = frozenset()
    """The settings of the optional filters that a gateway's routes use."""
    client_addresses: ClientAddresses | None = None
    """The address lists of a gateway's listener."""
    routes_use_cors: bool = False
    routes_mirror: bool = False
    jwt_verifier: JwtVerifier | None = None
    claim_headers: frozenset[bytes] = frozenset()
    """Headers that carry verified JWT claims to the app."""
    trust: CallerTrust | None = None
    """Which callers are gateways; None if the agent's release does not report that."""
    limiter: RequestLimiter | None = None
    tests: tuple[RequestTests, ...] = ()
    """Injected faults and mirrors."""
    on_fault: Callable[[str], None] | None = None
    """Called with the caller's service when a request gets an injected fault."""
    mirrors: Mirrors | None = None
    identifies_caller: bool = False
    """Whether the app is told the caller's identity. External services are not."""
    tracer: Tracer | None = None
    observer: Observer | None = None
    on_rejected: Callable[[Exchange, LocalReply], None] | None = None
    """Called when a rate limit or a route's JWT requirement rejects a request."""

    @property
    def normalization(self) -> RequestNormalization:
        """The mesh entry's settings for incoming requests."""
        return (self.me.normalization if self.me is not None else None) or RequestNormalization()


FilterFactory = Callable[[FilterContext], Filter | None]
"""Returns the filter for a listener, or None if it does not apply there."""
