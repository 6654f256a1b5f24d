"""``http-route``: routes requests from gateway listeners to services."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

import msgspec

from raftstate.chain.form import Duration, Form, Part, Problems, StatusEntry, count
from raftstate.chain.gateway_filters import ClientAddressesFilter, CompressionFilter, ForwardAuthFilter
from raftstate.chain.http_parts import (
    METHODS,
    regex_problem,
    retries,
    rewritten_path,
    unserved_retries,
)
from raftstate.chain.kinds.api_gateway import hostname
from raftstate.chain.kinds.record import Kind, Page
from raftstate.model.jwt import JwtRequirement
from raftstate.model.plan import HeaderChange, Redirect
from raftstate.model.wire import Wire

PATH_MATCHES = ("exact", "prefix", "regex")
HEADER_MATCHES = (*PATH_MATCHES, "suffix", "present")
QUERY_MATCHES = ("exact", "regex", "present")


class Parent(Form, frozen=True):
    """The gateway, and optionally the listener, to which a route is attached."""

    kind: str = ""
    name: str = ""
    section_name: str = ""

    needed = ("Name",)

    def problems(self) -> Problems:
        if self.kind not in ("", "api-gateway"):
            yield "Kind", f"{self.kind!r} is not supported: a route's parent must be an api-gateway"


class Matcher(Wire, frozen=True):
    """A condition on the path, a header or a query parameter."""

    match: str = ""
    name: str = ""
    value: str = ""

    def problem(self, known: tuple[str, ...], at: str, *, named: bool = True) -> Problems:
        """Reject a match type that is not in ``known``, and a missing name."""
        if self.match not in known:
            yield f"{at}.Match", f"{self.match!r} is not one of {', '.join(known)}"
        if named and not self.name:
            yield f"{at}.Name", "must not be empty"


ANY_PATH = Matcher("prefix", value="/")


class RouteMatch(Part, frozen=True):
    """One of a rule's ``Matches``. All its conditions must match."""

    path: Matcher | None = None
    method: str = ""
    headers: tuple[Matcher, ...] = ()
    query: tuple[Matcher, ...] = ()

    @property
    def paths(self) -> Matcher:
        """The condition on the path. By default every path matches."""
        return self.path if self.path is not None and self.path.match else ANY_PATH

    def problems(self) -> Problems:
        if self.method and self.method.upper() not in METHODS:
            yield "Method", f"{self.method!r} is not an HTTP method"
        yield from self.paths.problem(PATH_MATCHES, "Path", named=False)
        if self.paths.match in ("exact", "prefix") and not self.paths.value.startswith("/"):
            yield "Path.Value", f"{self.paths.value!r} must begin with '/'"
        for place, header in enumerate(self.headers):
            yield from header.problem(HEADER_MATCHES, f"Headers[{place}]")
        for place, query in enumerate(self.query):
            yield from query.problem(QUERY_MATCHES, f"Query[{place}]")

    def unserved(self) -> Problems:
        given = [("Path", self.paths)]
        given += [(f"Headers[{number}]", one) for number, one in enumerate(self.headers)]
        given += [(f"Query[{number}]", one) for number, one in enumerate(self.query)]
        for at, one in given:
            if one.match == "regex" and (problem := regex_problem(one.value)):
                yield f"{at}.Value", problem


class Rewrite(Part, frozen=True):
    """``URLRewrite``: the replacement for the matched path."""

    path: str = ""

    def problems(self) -> Problems:
        return rewritten_path(self.path, "Path")


class RetryFilter(Part, frozen=True):
    """``RetryFilter``. Consul's documentation and its API client spell the last field differently."""

    num_retries: int = 0
    retry_on: tuple[str, ...] = ()
    retry_on_status_codes: tuple[int, ...] = ()
    retry_on_connect_failure: bool = False
    retry_on_connection_failure: bool = False

    def problems(self) -> Problems:
        return retries(self)

    def unserved(self) -> Problems:
        return unserved_retries(self)


class TimeoutFilter(Wire, frozen=True):
    """``TimeoutFilter``"""

    request_timeout: Duration = 0
    idle_timeout: Duration = 0


class Filters(Wire, frozen=True):
    """The filters applied to a request."""

    field_levels: ClassVar[Mapping[str, int]] = {
        "client_addresses": 2,
        "forward_auth": 2,
        "compression": 2,
        "grpc_web": 2,
    }

    headers: tuple[HeaderChange, ...] = ()
    url_rewrite: Rewrite | None = msgspec.field(default=None, name="URLRewrite")
    retry_filter: RetryFilter | None = None
    timeout_filter: TimeoutFilter | None = None
    request_redirect: Redirect | None = None
    """A Lictor extension, modelled on Kubernetes' HTTPRoute."""
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")
    client_addresses: ClientAddressesFilter | None = None
    forward_auth: ForwardAuthFilter | None = None
    compression: CompressionFilter | None = None
    grpc_web: bool = False


class ResponseFilters(Wire, frozen=True):
    """The filters applied to a response."""

    headers: tuple[HeaderChange, ...] = ()


class RouteService(Form, frozen=True):
    """One of the services that share the requests of a rule."""

    name: str = ""
    weight: int = 1
    """0 receives no requests, unless all of the rule's services have weight 0."""
    filters: Filters | None = None
    response_filters: ResponseFilters | None = None
    limits: dict[str, Any] | None = None
    tls: dict[str, Any] | None = None

    fields_unserved = {
        "TLS": ("per-service TLS is not supported: set the certificates on the gateway's listener", ()),
        "Limits": ("is not supported: set MaxInboundConnections in the service's service-defaults", ()),
    }

    needed = ("Name",)

    def problems(self) -> Problems:
        if self.weight < 0:
            yield "Weight", f"{self.weight} must not be negative"


class Rule(Part, frozen=True):
    """One of a route's ``Rules``. It applies to requests that satisfy any of its ``Matches``, or to all if it has
    none.
    """

    matches: tuple[RouteMatch, ...] = ()
    filters: Filters | None = None
    response_filters: ResponseFilters | None = None
    services: tuple[RouteService, ...] = ()

    def problems(self) -> Problems:
        yield from count(self.services, "Services")
        if self.filters is not None and self.filters.request_redirect is not None and self.services:
            yield "Services", "a rule can have either Services or a RequestRedirect, not both"

    def unserved(self) -> Problems:
        of_services = [(f"Services[{n}].Filters", one.filters) for n, one in enumerate(self.services)]
        by_regex = any(match.paths.match == "regex" for match in self.matches)
        for at, filters in (("Filters", self.filters), *of_services):
            if filters is not None and filters.url_rewrite is not None and by_regex:
                yield (
                    f"{at}.URLRewrite",
                    "replaces the matched path, so it requires an exact or prefix match, not regex",
                )
        for at, filters in of_services:
            of_rules = (
                {}
                if filters is None
                else {
                    "RetryFilter": filters.retry_filter,
                    "TimeoutFilter": filters.timeout_filter,
                    "RequestRedirect": filters.request_redirect,
                    "JWT": filters.jwt,
                    "ClientAddresses": filters.client_addresses,
                    "ForwardAuth": filters.forward_auth,
                    "Compression": filters.compression,
                    "GRPCWeb": filters.grpc_web,
                    "URLRewrite": filters.url_rewrite if len(self.services) > 1 else None,
                }
            )
            for field in (field for field, value in of_rules.items() if value):
                yield f"{at}.{field}", "applies to a whole rule: set it in the Filters of the rule"


class HttpRouteEntry(StatusEntry, frozen=True):
    """``http-route``"""

    hostnames: tuple[str, ...] = ()
    parents: tuple[Parent, ...] = ()
    rules: tuple[Rule, ...] = ()

    def problems(self) -> Problems:
        yield from count(self.rules, "Rules")
        for number, name in enumerate(self.hostnames):
            yield from hostname(name, f"Hostnames[{number}]")


HTTP_ROUTE = Kind(
    "http-route",
    HttpRouteEntry,
    read="mesh",
    write="mesh",
    level=1,
    leads_to=(
        "Rules.Services.Name",
        "Rules.Filters.ForwardAuth.Service",
    ),
    page=Page(
        label="HTTP route",
        what="Routes HTTP requests from a gateway to services.",
        fields={
            "Parents": "Kind (api-gateway), Name, and SectionName for one of its listeners",
            "Hostnames": "the hostnames to match; omit to match all",
            "Rules": "Matches (Path, Method, Headers, Query), Filters, Services with Weight",
        },
        fresh={
            "Parents": [{"Kind": "api-gateway", "Name": "gateway"}],
            "Rules": [{"Matches": [{"Path": {"Match": "prefix", "Value": "/"}}], "Services": [{"Name": "$NAME"}]}],
        },
    ),
)
