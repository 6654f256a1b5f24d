"""``http-route``: routes requests from gateway listeners to services."""

from collections.abc import Iterable, Mapping
from typing import Any, override

import msgspec

from raftstate.entries.gateway_filters import ClientAddressesFilter, CompressionFilter, ForwardAuthFilter
from raftstate.entries.http_validation import (
    HOSTNAME,
    METHODS,
    regex_problem,
    retry_problems,
    rewrite_path_problems,
    warn_about_idle_retries,
)
from raftstate.entries.kinds.api_gateway import hostname_problems
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.route_filters import MIRRORS_MAX, RequestMirror
from raftstate.entries.schema import (
    Duration,
    NamespacedSchema,
    Problems,
    Schema,
    StatusEntry,
    count_problems,
    duplicate_indexes,
)
from raftstate.entries.upstream_limits import Settings, gateway_limits, warn_if_invalid
from raftstate.model.proxy.plan import HeaderChange, Redirect
from raftstate.model.proxy.route_filters import Cors, PathModifier
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.rows.ports import port_name_problem, port_reference
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.values.input_warnings import warn
from raftstate.model.wire import Wire

PATH_MATCHES = ("exact", "prefix", "regex")
HEADER_MATCHES = (*PATH_MATCHES, "suffix", "present")
QUERY_MATCHES = ("exact", "regex", "present")


class Parent(NamespacedSchema, frozen=True):
    """The gateway, and optionally the listener, to which a route is attached."""

    kind: str = ""
    name: str = ""
    section_name: str = ""
    port: int = 0

    required_fields = ("Name",)

    def selects(self, listener: str, port: int) -> bool:
        """Whether the route is attached to the gateway's listener with this name and port."""
        return self.section_name in ("", listener) and self.port in (0, port)

    @override
    def problems(self) -> Problems:
        if not 0 <= self.port < 65536:
            yield "Port", f"{self.port} is not a valid port"
        if self.kind not in ("", "api-gateway"):
            yield "Kind", f"{self.kind!r} is not supported: a route's parent must be an api-gateway"


class Matcher(Wire, frozen=True):
    """A condition on the path, a header or a query parameter."""

    match: str = ""
    name: str = ""
    value: str = ""

    def validate(self, known: tuple[str, ...], at: str, *, needs_name: bool = True) -> Problems:
        """Reject a match type that is not in ``known``, and a missing name."""
        if self.match not in known:
            yield f"{at}.Match", f"{self.match!r} is not one of {', '.join(known)}"
        if needs_name and not self.name:
            yield f"{at}.Name", "must not be empty"


class HeaderMatcher(Matcher, frozen=True):
    """A condition on a header."""

    invert: bool = False


ANY_PATH = Matcher("prefix", value="/")


class RouteMatch(Schema, frozen=True):
    """One of a rule's ``Matches``. All its conditions must match."""

    path: Matcher | None = None
    method: str = ""
    headers: tuple[HeaderMatcher, ...] = ()
    query: tuple[Matcher, ...] = ()

    @property
    def paths(self) -> Matcher:
        """The condition on the path. By default every path matches."""
        return self.path if self.path is not None and self.path.match else ANY_PATH

    @override
    def problems(self) -> Problems:
        if self.method and self.method.upper() not in METHODS:
            yield "Method", f"{self.method!r} is not an HTTP method"
        yield from self.paths.validate(PATH_MATCHES, "Path", needs_name=False)
        if self.paths.match in ("exact", "prefix") and not self.paths.value.startswith("/"):
            yield "Path.Value", f"{self.paths.value!r} must begin with '/'"
        for position, header in enumerate(self.headers):
            yield from header.validate(HEADER_MATCHES, f"Headers[{position}]")
        for position, query in enumerate(self.query):
            yield from query.validate(QUERY_MATCHES, f"Query[{position}]")

    @override
    def input_problems(self) -> Problems:
        matchers = [("Path", self.paths)]
        matchers += [(f"Headers[{number}]", header) for number, header in enumerate(self.headers)]
        matchers += [(f"Query[{number}]", item) for number, item in enumerate(self.query)]
        for at, item in matchers:
            if item.match == "regex" and (problem := regex_problem(item.value)):
                yield f"{at}.Value", problem


class Rewrite(Schema, frozen=True):
    """``URLRewrite``: the path and the host that the service receives."""

    path: str | PathModifier = ""
    """A string, which is Consul's form, replaces the matched path or prefix."""
    hostname: str = ""

    @override
    def problems(self) -> Problems:
        if isinstance(self.path, str):
            yield from rewrite_path_problems(self.path, "Path")
        if self.hostname and (self.hostname.startswith("*") or not HOSTNAME.fullmatch(self.hostname)):
            yield "Hostname", f"{self.hostname!r} is not a valid hostname"


class RetryFilter(Schema, frozen=True):
    """``RetryFilter``. Consul's documentation and its API client spell ``RetryOnConnectFailure`` differently."""

    num_retries: int = 0
    retry_on: tuple[str, ...] = ()
    retry_on_status_codes: tuple[int, ...] = ()
    retry_on_connect_failure: bool = False
    retry_on_connection_failure: bool = False
    backoff: Duration = 0

    @override
    def problems(self) -> Problems:
        return retry_problems(self)

    @override
    def input_problems(self) -> Problems:
        warn_about_idle_retries(self)
        return iter(())


class TimeoutFilter(Schema, frozen=True):
    """``TimeoutFilter``"""

    request_timeout: Duration = 0
    idle_timeout: Duration = 0
    backend_request_timeout: Duration = 0

    @override
    def input_problems(self) -> Problems:
        if 0 < parse_duration_s(self.request_timeout) < parse_duration_s(self.backend_request_timeout):
            yield "BackendRequestTimeout", "limits one attempt, so it must not be longer than RequestTimeout"


class Filters(Schema, frozen=True):
    """The filters applied to a request."""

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
    skip_default_jwt: bool = msgspec.field(default=False, name="SkipDefaultJWT")
    cors: Cors | None = msgspec.field(default=None, name="CORS")
    request_mirror: tuple[RequestMirror, ...] = ()

    @override
    def problems(self) -> Problems:
        if self.skip_default_jwt and self.jwt is not None:
            yield "SkipDefaultJWT", "cannot be combined with JWT, which already replaces the listener's default"
        if len(self.request_mirror) > MIRRORS_MAX:
            yield "RequestMirror", f"has {len(self.request_mirror)} items; the maximum is {MIRRORS_MAX}"
        if self.request_redirect is not None and self.request_mirror:
            yield "RequestMirror", "cannot be combined with RequestRedirect: nothing is forwarded"
        redirect, rewrite = self.request_redirect, self.url_rewrite
        if redirect is not None and rewrite is not None and (redirect.path is not None or rewrite.hostname):
            yield "URLRewrite", "cannot be combined with this redirect: set Hostname and Path in RequestRedirect"


class ResponseFilters(Wire, frozen=True):
    """The filters applied to a response."""

    headers: tuple[HeaderChange, ...] = ()


class BackendSchema(NamespacedSchema, frozen=True):
    """A service that a gateway routes to."""

    name: str = ""
    port: str = ""
    """A Lictor extension: the name of a port, instead of the default one."""

    @property
    def reference(self) -> str:
        """The service with its port."""
        return port_reference(self.name, self.port)

    @property
    def limit_fields(self) -> Mapping[str, Any] | None:
        """Its `GatewayLimits`, as they are stored."""
        raise NotImplementedError

    @override
    def input_problems(self) -> Problems:
        warn_if_invalid(self.limit_fields, f"the limits of {self.name[:80]!r}")
        if self.port and (problem := port_name_problem(self.port)):
            yield "Port", problem


def limits_of(backends: Iterable[BackendSchema]) -> list[tuple[str, Settings]]:
    """Return the services that have limits, each with its limits."""
    return [(item.name, settings) for item in backends if (settings := gateway_limits(item.limit_fields))]


class RouteService(BackendSchema, frozen=True):
    """One of the services that share the requests of a rule."""

    weight: int = 1
    """A service with weight 0 receives no requests, unless all of the rule's services have weight 0."""
    filters: Filters | None = None
    response_filters: ResponseFilters | None = None
    limits: dict[str, Any] | None = None
    tls: dict[str, Any] | None = None

    unsupported_fields = {
        "TLS": ("per-service TLS is not supported: set the certificates on the gateway's listener", ()),
    }

    required_fields = ("Name",)

    @property
    @override
    def limit_fields(self) -> Mapping[str, Any] | None:
        return self.limits

    @override
    def problems(self) -> Problems:
        if self.weight < 0:
            yield "Weight", f"{self.weight} must not be negative"


class Rule(Schema, frozen=True):
    """One of a route's ``Rules``.

    It applies to requests that satisfy any of its ``Matches``, or to all requests if it has none.
    """

    matches: tuple[RouteMatch, ...] = ()
    filters: Filters | None = None
    response_filters: ResponseFilters | None = None
    services: tuple[RouteService, ...] = ()
    name: str = ""

    @override
    def problems(self) -> Problems:
        yield from count_problems(self.services, "Services")
        if self.filters is not None and self.filters.request_redirect is not None and self.services:
            yield "Services", "a rule can have either Services or a RequestRedirect, not both"

    @override
    def input_problems(self) -> Problems:
        service_filters = [(f"Services[{n}].Filters", service.filters) for n, service in enumerate(self.services)]
        kinds = {match.paths.match for match in self.matches}
        for at, filters in (("Filters", self.filters), *service_filters):
            if filters is not None:
                yield from _path_problems(filters, kinds, at)
        for at, filters in service_filters:
            if filters is not None:
                rule_only = {
                    "RetryFilter": filters.retry_filter,
                    "TimeoutFilter": filters.timeout_filter,
                    "JWT": filters.jwt,
                    "ClientAddresses": filters.client_addresses,
                    "ForwardAuth": filters.forward_auth,
                    "Compression": filters.compression,
                    "GRPCWeb": filters.grpc_web,
                    "SkipDefaultJWT": filters.skip_default_jwt,
                    "CORS": filters.cors,
                }
                for field in (field for field, value in rule_only.items() if value):
                    yield f"{at}.{field}", "applies to a whole rule: set it in the Filters of the rule"
        if any(service.weight for service in self.services):
            for service_name in (service.name for service in self.services if not service.weight):
                warn(
                    f"service {service_name[:80]!r} has Weight 0 and gets no requests; "
                    "Consul would treat that as Weight 1"
                )


def _path_problems(filters: Filters, kinds: set[str], at: str) -> Problems:
    """Reject a path rewrite that is not possible with the rule's path match types (``kinds``)."""
    for field, part in (("URLRewrite", filters.url_rewrite), ("RequestRedirect", filters.request_redirect)):
        path = part.path if part is not None else None
        if isinstance(path, str) and path and "regex" in kinds:
            yield f"{at}.{field}", "replaces the matched path, so it requires an exact or prefix match, not regex"
        if isinstance(path, PathModifier) and path.replace_prefix_match is not None and kinds - {"prefix"}:
            yield f"{at}.{field}.Path.ReplacePrefixMatch", "requires prefix matches: use ReplaceFullPath"


class HttpRouteEntry(StatusEntry, frozen=True):
    """``http-route``"""

    hostnames: tuple[str, ...] = ()
    parents: tuple[Parent, ...] = ()
    rules: tuple[Rule, ...] = ()

    @override
    def problems(self) -> Problems:
        yield from count_problems(self.rules, "Rules")
        for number in duplicate_indexes(rule.name or position for position, rule in enumerate(self.rules)):
            yield f"Rules[{number}].Name", f"{self.rules[number].name!r} is the name of an earlier rule"
        for number, name in enumerate(self.hostnames):
            yield from hostname_problems(name, f"Hostnames[{number}]")

    @override
    def input_problems(self) -> Problems:
        if conflict := regex_over_longer_prefix(self, self):
            regex, prefix = conflict
            warn(
                f"requests that match both the regex {regex[:80]!r} and the prefix {prefix[:80]!r} take the regex's "
                "rule; Consul would choose the longer one"
            )
        return iter(())


def regex_over_longer_prefix(first: HttpRouteEntry, second: HttpRouteEntry) -> tuple[str, str] | None:
    """Return a path regex of ``first`` and a longer path prefix of ``second``, if they have such a pair.

    Consul prefers the longer of two path matches. In Lictor, a regular expression always wins over a prefix.
    """
    regex = min(_path_values(first, "regex"), key=len, default="")
    prefix = max(_path_values(second, "prefix"), key=len, default="")
    return (regex, prefix) if regex and len(regex) < len(prefix) else None


def _path_values(route: HttpRouteEntry, kind: str) -> list[str]:
    return [match.paths.value for rule in route.rules for match in rule.matches if match.paths.match == kind]


HTTP_ROUTE = Kind(
    "http-route",
    HttpRouteEntry,
    read="mesh",
    write="mesh",
    level=1,
    destination_fields=(
        "Rules.Services.Name",
        "Rules.Filters.ForwardAuth.Service",
        "Rules.Filters.RequestMirror.BackendRef.Name",
        "Rules.Services.Filters.RequestMirror.BackendRef.Name",
    ),
    editor=EditorHelp(
        label="HTTP route",
        description="Routes HTTP requests from a gateway to services.",
        fields={
            "Parents": "Kind (api-gateway), Name, and SectionName or Port to select its listeners",
            "Hostnames": "the hostnames to match; omit to match all",
            "Rules": "Matches (Path, Method, Headers, Query), Filters, Services with Weight",
        },
        template={
            "Parents": [{"Kind": "api-gateway", "Name": "gateway"}],
            "Rules": [{"Matches": [{"Path": {"Match": "prefix", "Value": "/"}}], "Services": [{"Name": "$NAME"}]}],
        },
    ),
)
