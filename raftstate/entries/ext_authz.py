"""The arguments of the ``builtin/ext-authz`` extension: schemas and validation. Pure.

Source: Consul's reference of the external authorization extension.
"""

import re
from http import HTTPStatus
from typing import Any, override

import msgspec
from msgspec.structs import replace

from raftstate.entries.http_validation import header_change_problems, regex_problem, variable_problems
from raftstate.entries.schema import Duration, NamespacedSchema, Problems, Schema
from raftstate.model.proxy.external_authz import CALLER_HEADER, STATUS_ON_ERROR, TIMEOUT_S, ExternalAuthz
from raftstate.model.proxy.plan import HeaderChange
from raftstate.model.values.address import LOOPBACK
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.values.header_names import folded_name
from raftstate.model.values.regex import compile_regex

TIMEOUT_MAX_S = 60
MATCHERS_MAX = 64
_LOCAL_URI = re.compile(r"(?:http://|grpc://)?(localhost|127\.0\.0\.1|\[::1\]):([0-9]{1,5})/?")
_PATH_PREFIX = re.compile(r"/[!$-~]{0,1023}")
_AUTHORITY = re.compile(r"[\w.:\[\]-]{0,255}", re.ASCII)
_ALWAYS_SENT = ("host", "authorization", "x-forwarded-client-cert")
_ALWAYS_RELAYED = ("location", "www-authenticate")
_ERROR_STATUSES = frozenset(status for status in HTTPStatus if status >= 400) - {418, 425, 451}
"""The error statuses that Envoy knows."""
_NO_METADATA = ("proxies have no dynamic metadata", ())


class ServiceName(NamespacedSchema, frozen=True):
    """``Target.Service``"""

    name: str = ""

    required_fields = ("Name",)


class Target(Schema, frozen=True):
    """Where the authorization server is."""

    service: ServiceName | None = None
    uri: str = ""
    timeout: Duration = 0

    @property
    def local_address(self) -> tuple[str, int]:
        """The IP address and port in ``URI``; the port is 0 if there is none on loopback."""
        found = _LOCAL_URI.fullmatch(self.uri)
        if found is None:
            return "", 0
        return found[1].strip("[]").replace("localhost", LOOPBACK), int(found[2])

    @override
    def input_problems(self) -> Problems:
        if (self.service is None) == (not self.uri):
            yield "", "must have either Service or URI"
        if self.uri and not 0 < self.local_address[1] < 65536:
            yield "URI", "must be localhost:PORT, 127.0.0.1:PORT or [::1]:PORT; for a remote server, use Service"
        if self.service is not None and set(self.service.name) & set("*/@"):
            yield "Service.Name", "must name one service; for another cluster, redirect it with a service-resolver"
        yield from _timeout_problems(self.timeout)

    def applied_to(self, settings: ExternalAuthz) -> ExternalAuthz:
        """Return the settings with this server."""
        address, port = self.local_address
        service = self.service.name if self.service is not None else ""
        timeout_s = parse_duration_s(self.timeout) or settings.timeout_s
        return replace(settings, service=service, address=address, port=port, timeout_s=timeout_s)


class HeaderValue(Schema, frozen=True):
    """A header that is sent to the server."""

    key: str = ""
    value: str = ""

    @override
    def input_problems(self) -> Problems:
        change = HeaderChange(set={self.key: self.value})
        for _, text in (*header_change_problems(change), *variable_problems(change)):
            yield "", text


class NameMatcher(Schema, frozen=True):
    """Matches header names, whose case never matters."""

    exact: str = ""
    prefix: str = ""
    suffix: str = ""
    contains: str = ""
    safe_regex: str = ""
    ignore_case: bool = False

    @property
    def pattern(self) -> str:
        """The equivalent regular expression."""
        before = ".*" if self.suffix or self.contains else ""
        after = ".*" if self.prefix or self.contains else ""
        text = self.exact or self.prefix or self.suffix or self.contains
        return self.safe_regex or before + re.escape(text) + after

    @override
    def input_problems(self) -> Problems:
        if sum(map(bool, (self.exact, self.prefix, self.suffix, self.contains, self.safe_regex))) != 1:
            yield "", "must have exactly one of Exact, Prefix, Suffix, Contains and SafeRegex"
        elif problem := regex_problem(self.pattern):
            yield "", problem


class _HeaderLists(Schema, frozen=True):
    @override
    def problems(self) -> Problems:
        if sum(map(len, msgspec.structs.astuple(self))) > MATCHERS_MAX:
            yield "", f"has more than {MATCHERS_MAX} items"


class AuthorizationRequest(_HeaderLists, frozen=True):
    """The headers that an HTTP server receives."""

    allowed_headers: tuple[NameMatcher, ...] = ()
    headers_to_add: tuple[HeaderValue, ...] = ()


class AuthorizationResponse(_HeaderLists, frozen=True):
    """Where the headers of an HTTP server's response go."""

    allowed_upstream_headers: tuple[NameMatcher, ...] = ()
    allowed_upstream_headers_to_append: tuple[NameMatcher, ...] = ()
    allowed_client_headers: tuple[NameMatcher, ...] = ()
    allowed_client_headers_on_success: tuple[NameMatcher, ...] = ()
    dynamic_metadata_from_headers: tuple[NameMatcher, ...] = ()

    unsupported_fields = {"DynamicMetadataFromHeaders": _NO_METADATA}


class HttpService(Schema, frozen=True):
    """``HttpService``"""

    target: Target = Target()
    path_prefix: str = ""
    authorization_request: AuthorizationRequest = AuthorizationRequest()
    authorization_response: AuthorizationResponse = AuthorizationResponse()

    @override
    def input_problems(self) -> Problems:
        if self.path_prefix and not _PATH_PREFIX.fullmatch(self.path_prefix):
            yield "PathPrefix", "must be a percent-encoded path that begins with '/'"

    def applied_to(self, settings: ExternalAuthz) -> ExternalAuthz:
        """Return the settings with this server."""
        response = self.authorization_response
        sent = (*_ALWAYS_SENT, *_patterns(self.authorization_request.allowed_headers))
        relayed = _patterns(response.allowed_client_headers)
        return replace(
            self.target.applied_to(settings),
            added_headers=_pairs(self.authorization_request.headers_to_add),
            path_prefix=self.path_prefix,
            request_headers=sent,
            upstream_headers=_patterns(response.allowed_upstream_headers),
            appended_headers=_patterns(response.allowed_upstream_headers_to_append),
            success_headers=_patterns(response.allowed_client_headers_on_success),
            denial_headers=(*_ALWAYS_RELAYED, *relayed) if relayed else (),
            identity_headers=(CALLER_HEADER, *_identity_headers(response.allowed_upstream_headers, sent)),
        )


class GrpcService(Schema, frozen=True):
    """``GrpcService``"""

    target: Target = Target()
    authority: str = ""
    initial_metadata: tuple[HeaderValue, ...] = ()

    @override
    def input_problems(self) -> Problems:
        if not _AUTHORITY.fullmatch(self.authority):
            yield "Authority", "must be a hostname, optionally with a port"

    def applied_to(self, settings: ExternalAuthz) -> ExternalAuthz:
        """Return the settings with this server."""
        return replace(
            self.target.applied_to(settings),
            grpc=True,
            authority=self.authority or "localhost",
            added_headers=_pairs(self.initial_metadata),
            identity_headers=(CALLER_HEADER,),
        )


class Config(Schema, frozen=True):
    """``Arguments.Config``"""

    http_service: HttpService | None = msgspec.field(default=None, name="HttpService")
    grpc_service: GrpcService | None = msgspec.field(default=None, name="GrpcService")
    timeout: Duration = 0
    """The default for ``Target.Timeout``."""
    status_on_error: int = 0
    failure_mode_allow: bool = False
    with_request_body: dict[str, Any] | None = None
    include_peer_certificate: bool = False
    transport_api_version: str = ""
    bootstrap_metadata_labels_key: str = ""
    metadata_context_namespaces: tuple[str, ...] = ()
    stat_prefix: str = ""
    clear_route_cache: bool = False
    """Makes no difference, because inbound requests have one route."""

    unsupported_fields = {
        "FailureModeAllow": ("is not supported: requests are always rejected if the server fails", ()),
        "WithRequestBody": ("is not supported: the server receives only the method, path and headers", ()),
        "IncludePeerCertificate": ("is not supported: the server receives the caller's SPIFFE ID", ()),
        "TransportApiVersion": ("the only supported version is V3", ("V3", "v3", "auto", "AUTO")),
        "BootstrapMetadataLabelsKey": _NO_METADATA,
        "MetadataContextNamespaces": _NO_METADATA,
        "StatPrefix": ("metrics have fixed names", ()),
    }

    @override
    def input_problems(self) -> Problems:
        if (self.http_service is None) == (self.grpc_service is None):
            yield "", "must have either HttpService or GrpcService"
        if self.status_on_error and self.status_on_error not in _ERROR_STATUSES:
            yield "StatusOnError", f"{self.status_on_error} is not a supported error status, such as 403 or 503"
        yield from _timeout_problems(self.timeout)

    def compiled(self, kind: str, name: str) -> ExternalAuthz:
        """Return the settings that sidecars receive from the entry of this kind and name. Raises ValueError."""
        server = self.http_service or self.grpc_service
        if server is None:
            raise ValueError("it has neither HttpService nor GrpcService")
        status = self.status_on_error or STATUS_ON_ERROR
        timeout_s = parse_duration_s(self.timeout) or TIMEOUT_S
        return server.applied_to(ExternalAuthz((kind, name), status_on_error=status, timeout_s=timeout_s))


class Arguments(Schema, frozen=True):
    """``Arguments``"""

    config: Config = Config()
    proxy_type: str = ""
    listener_type: str = ""
    insert_options: dict[str, Any] | None = None

    unsupported_fields = {
        "ProxyType": ("must be connect-proxy: at a gateway, use ForwardAuth in the http-route", ("connect-proxy",)),
        "ListenerType": ("must be inbound: set the extension on the service that is called", ("inbound",)),
        "InsertOptions": ("external authorization always runs after intentions", ()),
    }


def _timeout_problems(timeout: Duration) -> Problems:
    timeout_s = parse_duration_s(timeout)
    if timeout_s and not 0.001 <= timeout_s <= TIMEOUT_MAX_S:
        yield "Timeout", f"must be between 1ms and {TIMEOUT_MAX_S}s"


def _patterns(matchers: tuple[NameMatcher, ...]) -> tuple[str, ...]:
    return tuple(matcher.pattern for matcher in matchers)


def _pairs(headers: tuple[HeaderValue, ...]) -> tuple[tuple[str, str], ...]:
    return tuple((header.key.lower(), header.value) for header in headers)


def _identity_headers(copied: tuple[NameMatcher, ...], sent: tuple[str, ...]) -> tuple[str, ...]:
    """Return the names of the headers that the server sets but does not receive, so that it cannot check them."""
    names = {matcher.exact for matcher in copied if matcher.exact}
    for pattern in (*sent, "cookie", "content-.*"):
        regex = compile_regex(pattern, ignore_case=True)
        names = {name for name in names if not regex.fullmatch(name)}
    return tuple(sorted(map(folded_name, names)))
