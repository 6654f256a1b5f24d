"""The way of a call to a service, compiled from configuration entries: router -> splitter -> resolver -> target.

One :class:`Plan` is a graph of named nodes, without cycles. A call starts at ``start``: a router chooses by the
request, a splitter by chance, a resolver names a target (instances of a service, or a subset of them) with those that
take over when it has no healthy instance. Splitters are flattened: none leads to another one.

Times are seconds; 0 means that the entry says nothing. Source of the model: Consul's discovery chain.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from raftstate.model.intention import HeaderMatch
from raftstate.model.jwt import JwtRequirement
from raftstate.model.wire import Wire

PROTOCOLS = ("tcp", "http", "http2", "grpc")
HTTP_PROTOCOLS = ("http", "http2", "grpc")
POLICIES = ("random", "round_robin", "least_request", "ring_hash", "maglev")
CONNECT_TIMEOUT_S = 5.0


class HeaderChange(Wire, frozen=True):
    """What is done to the headers of a request or a response: first ``remove``, then ``set``, then ``add``."""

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
    """Which requests a route takes: all parts that are set must hold; none set means all requests."""

    path_exact: str = ""
    path_prefix: str = ""
    path_regex: str = ""
    """RE2, against the whole path without the query."""
    case_insensitive: bool = False
    """For the path."""
    header: tuple[HeaderMatch, ...] = ()
    query_param: tuple[QueryCondition, ...] = ()
    methods: tuple[str, ...] = ()

    @property
    def by_values(self) -> bool:
        """Whether headers or query parameters matter."""
        return bool(self.header or self.query_param)

    @property
    def to_path(self) -> str:
        """The path as the end of a sentence about requests, such as `` to /login``; empty if any will do."""
        path = self.path_exact or self.path_prefix or self.path_regex
        return f" to {path}" if path else ""


class Redirect(Wire, frozen=True):
    """Where clients outside of the mesh are sent in place of an answer. What is empty stays as it was asked for."""

    scheme: str = ""
    hostname: str = ""
    port: int = 0
    """0: the scheme's own, if the scheme changes."""
    status_code: int = 0
    """0: 308."""


class Route(Wire, frozen=True):
    """What happens to the requests that match. A router's last route matches all."""

    match: Match
    next_node: str
    prefix_rewrite: str = ""
    """Takes the place of the matched prefix (of the whole path, for an exact match or a regex)."""
    request_timeout_s: float = 0.0
    idle_timeout_s: float = 0.0
    num_retries: int = 0
    """0: nothing is said of retries unless one of the ``retry_on`` below is set, then 1."""
    retry_on_connect_failure: bool = False
    retry_on: tuple[str, ...] = ()
    """Envoy's names: ``5xx``, ``gateway-error``, ``reset``, ``connect-failure``, …"""
    retry_on_status_codes: tuple[int, ...] = ()
    request_headers: HeaderChange = HeaderChange()
    response_headers: HeaderChange = HeaderChange()
    redirect: Redirect | None = None
    """At a gateway's listener: the route leads to no service."""
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")
    """At a gateway's listener: what is asked of the requests' tokens."""


class Split(Wire, frozen=True):
    """A share of the calls."""

    weight: float
    """Percent; the weights of a splitter add up to 100."""
    next_node: str
    """Always a resolver."""
    request_headers: HeaderChange = HeaderChange()
    response_headers: HeaderChange = HeaderChange()


class HashPolicy(Wire, frozen=True):
    """One part of what a request is hashed by. Exactly one of ``field`` and ``source_ip`` is set."""

    field: str = ""
    """``header``, ``cookie`` or ``query_parameter``."""
    field_value: str = ""
    """The header's, cookie's or parameter's name."""
    source_ip: bool = msgspec.field(default=False, name="SourceIP")
    terminal: bool = False
    """When this part gave a value, the rest is not looked at."""
    cookie_ttl_s: float = 0.0
    """For a cookie that is made when the request has none; 0 with ``cookie_session`` false: none is made."""
    cookie_session: bool = False
    cookie_path: str = ""


class Balancing(Wire, frozen=True):
    """How an instance of a target is chosen."""

    policy: str = ""
    """One of :data:`POLICIES`; empty: the sidecar's default (least request)."""
    choice_count: int = 2
    """least_request: instances compared."""
    ring_size_min: int = 1024
    """ring_hash: points on the ring, at least and at most."""
    ring_size_max: int = 8_388_608
    hash_policies: tuple[HashPolicy, ...] = ()
    locality: str = ""
    """``zone``: instances of the caller's zone go first; empty: nothing is said."""


class RouterNode(Wire, frozen=True, tag="router", tag_field="Type"):
    """Chooses by the request; the first route that matches."""

    routes: tuple[Route, ...]


class SplitterNode(Wire, frozen=True, tag="splitter", tag_field="Type"):
    """Chooses by chance."""

    splits: tuple[Split, ...]


class ResolverNode(Wire, frozen=True, tag="resolver", tag_field="Type"):
    """Names the instances."""

    target: str
    """Key of :attr:`Plan.targets`."""
    failover: tuple[str, ...] = ()
    """Targets that take over, in order, when those before have no healthy instance."""
    connect_timeout_s: float = CONNECT_TIMEOUT_S
    request_timeout_s: float = 0.0
    balancing: Balancing = Balancing()


Node = RouterNode | SplitterNode | ResolverNode


class Target(Wire, frozen=True):
    """Some instances of a service."""

    id: str
    service: str
    subset: str = ""
    filter: str = ""
    """Consul's filter expression over ``/v1/health/connect`` rows that makes the subset; empty: all."""
    only_passing: bool = False
    """Instances with a warning count as unhealthy."""
    protocol: str = ""
    """What the service speaks. Said in the plans of gateways alone, which lead to services of several protocols."""

    @property
    def named(self) -> str:
        """The target in words."""
        return f"subset {self.subset} of {self.service}" if self.subset else self.service


class Backend(Wire, frozen=True, omit_defaults=True):
    """One of the services that share the requests of a gateway's rule."""

    service: str
    weight: float = 100.0
    """Percent."""
    request_headers: HeaderChange = HeaderChange()
    response_headers: HeaderChange = HeaderChange()


class GatewayRule(Wire, frozen=True, omit_defaults=True):
    """What a gateway does with the requests that meet one of ``matches``."""

    matches: tuple[Match, ...]
    action: Route
    """The rule's filters. Its ``match`` and ``next_node`` are empty."""
    backends: tuple[Backend, ...] = ()
    """Empty: the request is redirected, or there is no route for it."""
    listener_jwt: bool = False
    """Whether :attr:`Plan.jwt` applies in place of the action's own requirement."""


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
    """The way of a call to ``service``."""

    service: str
    protocol: str = ""
    """What ``service-defaults`` (else ``proxy-defaults``) says; empty when neither says anything."""
    start: str = ""
    nodes: dict[str, Node] = {}
    """By name: ``router:SERVICE.default.default``, ``splitter:…`` alike, ``resolver:TARGET``."""
    targets: dict[str, Target] = {}
    default: bool = True
    """No router, splitter or resolver bears on the service: calls go to its instances, chosen by the defaults."""
    error: str = ""
    """Why there is no plan; no call can be made then."""
    http_routes: dict[str, GatewayRoute] = {}
    """Of a gateway's HTTP listener, by name. ``start`` then takes the requests that none of them matches."""
    entrances: dict[str, str] = {}
    """The node at which the requests for each backend of ``http_routes`` start; a service without a plan has none."""
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")
    """The listener's own requirement; see :attr:`GatewayRule.listener_jwt`."""


TABLES: Mapping[str, Any] = {"nodes": Node, "targets": Target, "http_routes": GatewayRoute, "entrances": str}
"""The fields of a plan that grow with the configuration, with the types of their values. Changes are sent by key."""


def without_tables(plan: Plan) -> Plan:
    """Return the part of a plan whose size is constant."""
    return msgspec.structs.replace(plan, **{table: {} for table in TABLES})


def target_id(service: str, datacenter: str, subset: str = "") -> str:
    """Return a target's id, as Consul spells it: ``v1.web.default.default.dc1``."""
    return f"{subset}.{service}.default.default.{datacenter}" if subset else f"{service}.default.default.{datacenter}"
