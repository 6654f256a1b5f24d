"""The compiled discovery chain of a service: router -> splitter -> resolver -> target.

A :class:`Plan` is an acyclic graph of named nodes, and each request or connection begins at ``start``. A router
chooses the next node by matching the request, and a splitter chooses it by weight. A resolver names a target (a
service's instances, or a subset of them) and the failover targets to use when it has no healthy instance. Splitters
are flattened, so none points to another.

Times are in seconds, and 0 means unset. Source: Consul's discovery chain.
"""

from collections.abc import Mapping
from typing import Any, ClassVar

import msgspec

from raftstate.model.proxy.gateway_filters import GRPC_WEB, ClientAddresses, Compression, ForwardAuth
from raftstate.model.proxy.route_filters import PathModifier, RouteFilters
from raftstate.model.rows.intention import HeaderMatch
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.rows.ports import port_reference, split_port_reference
from raftstate.model.values.clusters import describe_service, peer_of
from raftstate.model.wire import Wire

PROTOCOLS = ("tcp", "http", "http2", "grpc")
PEER_HTTP2 = "peer-http2"
"""The protocol of a gateway's target that only its peer declares as ``http2`` or ``grpc``. Requests are sent over
HTTP/2, except upgrades. A gateway that does not know this value uses HTTP/1.1, as for a target without a protocol."""
HTTP_PROTOCOLS = ("http", "http2", "grpc")
POLICIES = ("random", "round_robin", "least_request", "ring_hash", "maglev")
NO_TIMEOUT_S = 1e9
"""A route's timeout that is turned off. It overrides the other timeouts like any value but 0, and never expires."""
CONNECT_TIMEOUT_S = 5.0
NO_INSTANCES = "Service.ID is empty"
"""The filter of a target with a cluster or a port. A reader that ignores both finds no instance."""


class HeaderChange(Wire, frozen=True):
    """Changes to request or response headers, applied in the order ``remove``, ``set``, ``add``."""

    add: dict[str, str] = {}
    set: dict[str, str] = {}
    remove: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.add or self.set or self.remove)


class QueryCondition(Wire, frozen=True):
    """A condition on a query parameter; exactly one of ``present``, ``exact`` and ``regex`` is set."""

    name: str
    present: bool = False
    exact: str = ""
    regex: str = ""


class Match(Wire, frozen=True):
    """The requests that a route matches. All fields that are set must match; with none set, every request does."""

    path_exact: str = ""
    path_prefix: str = ""
    path_regex: str = ""
    """RE2, against the whole path without the query."""
    case_insensitive: bool = False
    """Applies to the path."""
    header: tuple[HeaderMatch, ...] = ()
    query_param: tuple[QueryCondition, ...] = ()
    methods: tuple[str, ...] = ()

    @property
    def uses_headers_or_query(self) -> bool:
        """Whether headers or query parameters matter."""
        return bool(self.header or self.query_param)

    @property
    def label(self) -> str:
        """A description such as ``GET /api* [x-canary]``. The values of headers and parameters are omitted."""
        path = f"~{self.path_regex}" if self.path_regex else f"{self.path_prefix or '/'}*"
        headers = (f"[not {item.name}]" if item.invert else f"[{item.name}]" for item in self.header)
        conditions = (*headers, *(f"?{item.name}" for item in self.query_param))
        return " ".join((*self.methods, self.path_exact or path, *conditions))

    @property
    def path_phrase(self) -> str:
        """The path as a phrase for messages, such as `` to /login``; empty if any path matches."""
        path = self.path_exact or self.path_prefix or self.path_regex
        return f" to {path}" if path else ""


class Redirect(Wire, frozen=True):
    """An HTTP redirect at an ingress gateway. Empty fields keep the value from the request."""

    scheme: str = ""
    hostname: str = ""
    port: int = 0
    """0 uses the scheme's default port if the scheme changes."""
    status_code: int = 0
    """0 means 308."""
    path: PathModifier | None = None

    field_levels: ClassVar[Mapping[str, int]] = {"path": 2}


class Route(Wire, frozen=True):
    """What to do with matching requests. A router's last route matches every request."""

    match: Match
    next_node: str
    prefix_rewrite: str = ""
    """Replaces the matched prefix, or the whole path for an exact or regex match."""
    request_timeout_s: float = 0.0
    idle_timeout_s: float = 0.0
    num_retries: int = 0
    """0 means unset. In that case a request is retried once if one of the ``retry_on`` fields is set."""
    retry_on_connect_failure: bool = False
    retry_on: tuple[str, ...] = ()
    """Envoy's names: ``5xx``, ``gateway-error``, ``reset``, ``connect-failure``, …"""
    retry_on_status_codes: tuple[int, ...] = ()
    request_headers: HeaderChange = HeaderChange()
    response_headers: HeaderChange = HeaderChange()
    redirect: Redirect | None = None
    """Gateway listeners only: redirect the request instead of forwarding it."""
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")
    """Gateway listeners only: the JWT that requests must carry."""
    client_addresses: ClientAddresses | None = None
    """This filter and the following ones apply only to gateway listeners."""
    forward_auth: ForwardAuth | None = None
    compression: Compression | None = None
    grpc_web: bool = False

    @property
    def optional_filters(self) -> tuple[object, ...]:
        """The settings of the filters that a listener's pipeline contains only if a rule uses them."""
        settings = (self.client_addresses, self.forward_auth, self.compression, self.grpc_web and GRPC_WEB)
        return tuple(item for item in settings if item)

    @property
    def guards(self) -> tuple[object, ...]:
        """The settings other than ``jwt`` that restrict access.

        A request must not be able to bypass them with a different encoding of its path.
        """
        settings = (self.client_addresses, self.forward_auth)
        return tuple(item for item in settings if item)


class Split(Wire, frozen=True):
    """A weighted share of the traffic."""

    weight: float
    """Percent; the weights of a splitter add up to 100."""
    next_node: str
    """Always a resolver."""
    request_headers: HeaderChange = HeaderChange()
    response_headers: HeaderChange = HeaderChange()


class HashPolicy(Wire, frozen=True):
    """One input of a request's hash. Exactly one of ``field`` and ``source_ip`` is set."""

    field: str = ""
    """``header``, ``cookie`` or ``query_parameter``."""
    field_value: str = ""
    """The header's, cookie's or parameter's name."""
    source_ip: bool = msgspec.field(default=False, name="SourceIP")
    terminal: bool = False
    """If this policy yields a value, the remaining ones are skipped."""
    cookie_ttl_s: float = 0.0
    """TTL of the cookie generated for a request without one. With 0 and no ``cookie_session``, none is generated."""
    cookie_session: bool = False
    cookie_path: str = ""


class Balancing(Wire, frozen=True):
    """The load balancing settings of a target."""

    policy: str = ""
    """One of :data:`POLICIES`; empty for the sidecar's default (least request)."""
    choice_count: int = 2
    """For least_request: how many instances are compared."""
    ring_size_min: int = 1024
    """For ring_hash: the minimum and maximum number of points on the ring."""
    ring_size_max: int = 8_388_608
    hash_policies: tuple[HashPolicy, ...] = ()
    locality: str = ""
    """``zone`` prefers instances in the caller's zone; empty means unset."""


class RouterNode(Wire, frozen=True, tag="router", tag_field="Type"):
    """Chooses the first route that matches the request."""

    routes: tuple[Route, ...]


class Sticky(Wire, frozen=True, omit_defaults=True):
    """What identifies a user, who then always gets the same split. Exactly one field is set."""

    cookie: str = ""
    header: str = ""
    source_ip: bool = msgspec.field(default=False, name="SourceIP")


class SplitterNode(Wire, frozen=True, tag="splitter", tag_field="Type"):
    """Chooses a split by weight: at random, unless it is ``sticky``."""

    splits: tuple[Split, ...]
    sticky: Sticky | msgspec.UnsetType = msgspec.UNSET


class ResolverNode(Wire, frozen=True, tag="resolver", tag_field="Type"):
    """Selects a target and its failover targets."""

    target: str
    """Key of :attr:`Plan.targets`."""
    failover: tuple[str, ...] = ()
    """Targets to use, in order, when the preceding ones have no healthy instance."""
    connect_timeout_s: float = CONNECT_TIMEOUT_S
    request_timeout_s: float = 0.0
    balancing: Balancing = Balancing()


Node = RouterNode | SplitterNode | ResolverNode


class Target(Wire, frozen=True):
    """A service's instances, or a subset of them."""

    id: str
    service: str
    subset: str = ""
    filter: str = ""
    """The filter expression over ``/v1/health/connect`` rows that defines the subset; empty matches all."""
    only_passing: bool = False
    """Instances with a warning count as unhealthy."""
    protocol: str = ""
    """The service's protocol. Set only in gateway plans, whose targets may have different protocols."""
    cluster: str = ""
    """The linked cluster that the instances are in (`raftstate.model.values.clusters`); empty for local ones."""
    remote_filter: str = ""
    """Replaces ``filter`` in a linked cluster or with a ``port``, where ``filter`` is `NO_INSTANCES`."""
    port: str | msgspec.UnsetType = msgspec.UNSET
    """The named port that calls go to, instead of the default one."""
    port_protocols: tuple[tuple[str, str], ...] | msgspec.UnsetType = msgspec.UNSET
    """The protocols that are set for the service's ports. Only its instances tell which port is the default."""

    @property
    def subset_filter(self) -> str:
        """The filter that selects the target's instances in its own cluster."""
        return self.remote_filter if self.cluster or self.port else self.filter

    @property
    def description(self) -> str:
        """A description of the target for messages."""
        service = describe_service(self.service, self.cluster)
        service = f"subset {self.subset} of {service}" if self.subset else service
        return f"port {self.port} of {service}" if self.port else service


class Backend(Wire, frozen=True, omit_defaults=True):
    """One of the weighted services of a gateway rule."""

    service: str
    """With its port, if the route names one (`port_reference`)."""
    weight: float = 100.0
    """A percentage of the rule's requests."""
    request_headers: HeaderChange = HeaderChange()
    response_headers: HeaderChange = HeaderChange()
    filters: RouteFilters | None = None
    redirect: Redirect | None = None
    """Set if this share of the requests is redirected instead of forwarded."""

    @property
    def name(self) -> str:
        """The service, without a port."""
        return split_port_reference(self.service)[0]


class GatewayRule(Wire, frozen=True, omit_defaults=True):
    """What a gateway does with requests that satisfy one of ``matches``."""

    matches: tuple[Match, ...]
    action: Route
    """The rule's filters. Its ``match`` and ``next_node`` are empty."""
    backends: tuple[Backend, ...] = ()
    """Empty if the request is redirected, or has no route."""
    listener_jwt: bool = False
    """Whether :attr:`Plan.jwt` applies in place of the action's own requirement."""
    filters: RouteFilters | None = None
    skips_default_jwt: bool = False
    """Whether the rule is exempt from a listener's ``Default`` JWT requirement. An ``Override`` still applies."""

    @property
    def all_filters(self) -> list[RouteFilters]:
        """The rule's own ``filters``, and those of its backends."""
        return [item for item in (self.filters, *(backend.filters for backend in self.backends)) if item is not None]


class GatewayRoute(Wire, frozen=True):
    """An ``http-route`` at one listener. Every rule applies to every host.

    The most specific host wins, then the most specific match (:func:`precedence`), then the route whose name sorts
    first, then the earlier rule.
    """

    hosts: tuple[str, ...]
    """In lower case: names, ``*.example.com``, ``web.ingress.*``, or ``*`` for all."""
    rules: tuple[GatewayRule, ...]


def precedence(match: Match) -> tuple[int, int, bool, int, int]:
    """Return the sort key of a match at a gateway: the most specific one is the smallest."""
    kind = 0 if match.path_exact else 2 if match.path_prefix else 1
    path = match.path_exact or match.path_prefix or match.path_regex
    return kind, -len(path), not match.methods, -len(match.header), -len(match.query_param)


class Plan(Wire, frozen=True):
    """The compiled discovery chain of ``service``."""

    service: str
    protocol: str = ""
    """From ``service-defaults``, else ``proxy-defaults``; empty if neither sets it."""
    start: str = ""
    nodes: dict[str, Node] = {}
    """By name: ``router:SERVICE.default.default``, ``splitter:SERVICE.default.default``, ``resolver:TARGET``."""
    targets: dict[str, Target] = {}
    default: bool = True
    """True if no router, splitter or resolver applies, so calls go to the service's instances with default settings.
    """
    error: str = ""
    """Why the chain could not be compiled. If set, all calls fail."""
    http_routes: dict[str, GatewayRoute] = {}
    """The routes of a gateway's HTTP listener, by name. ``start`` handles the requests that none of them matches."""
    start_nodes: dict[str, str] = msgspec.field(default_factory=dict, name="Entrances")
    """The start node of each backend of ``http_routes``. A service without a plan has none."""
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")
    """The listener's own requirement; see :attr:`GatewayRule.listener_jwt`."""
    client_addresses: ClientAddresses | None = None
    """The listener's own address lists, which apply in addition to those of a rule."""
    mirror_targets: tuple[str, ...] = ()
    """The services to which ``http_routes`` mirror requests."""
    service_limits: dict[str, dict[str, Any]] = {}
    """By service: the `GatewayLimits` that a listener's routes set. The agent applies them."""


TABLES: Mapping[str, Any] = {"nodes": Node, "targets": Target, "http_routes": GatewayRoute, "start_nodes": str}
"""The fields of a plan that grow with the configuration, with the types of their values."""
ROW_PREFIXES = {"nodes": "nodes", "targets": "targets", "http_routes": "http_routes", "start_nodes": "entrances"}
"""The key prefix for each of `TABLES`, when a server streams a plan to an agent as one row per item.

The prefixes are part of the wire format.
"""


def without_tables(plan: Plan) -> Plan:
    """Return a plan with the fields in `TABLES` emptied."""
    return msgspec.structs.replace(plan, **{table: {} for table in TABLES})


def target_id(service: str, datacenter: str, subset: str = "", cluster: str = "", port: str = "") -> str:
    """Return a target's id, as Consul spells it: ``v1.web.default.default.dc1``, or ``….default.external.PEER``."""
    service = port_reference(service, port)
    if cluster:
        datacenter = f"external.{peer}" if (peer := peer_of(cluster)) else cluster
    return f"{subset}.{service}.default.default.{datacenter}" if subset else f"{service}.default.default.{datacenter}"
