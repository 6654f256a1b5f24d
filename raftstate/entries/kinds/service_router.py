"""``service-router``: routes HTTP requests to services by path, method, header and query."""

from typing import override

from raftstate.entries.http_validation import (
    retry_problems,
    rewrite_path_problems,
    warn_about_idle_retries,
)
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.schema import Duration, Entry, NamespacedSchema, Problems, Schema, count_problems
from raftstate.model.proxy.plan import HeaderChange, Match
from raftstate.model.wire import Wire


class MatchSchema(Wire, frozen=True):
    """``Match`` of a route."""

    http: Match | None = None


class RequestSelector(Schema, frozen=True):
    """A part of an entry that applies to the requests that its ``Match`` selects."""

    match: MatchSchema | None = None

    @property
    def http(self) -> Match:
        """The request conditions. Without ``Match``, every request matches."""
        return self.match.http if self.match is not None and self.match.http is not None else Match()


class Destination(NamespacedSchema, frozen=True):
    """``Destination`` of a route."""

    service: str = ""
    service_subset: str = ""
    prefix_rewrite: str = ""
    request_timeout: Duration = 0
    idle_timeout: Duration = 0
    num_retries: int = 0
    retry_on_connect_failure: bool = False
    retry_on: tuple[str, ...] = ()
    retry_on_status_codes: tuple[int, ...] = ()
    request_headers: HeaderChange | None = None
    response_headers: HeaderChange | None = None

    allows_negative_durations = True
    """A negative timeout turns it off, whereas 0 inherits it. Source: Consul's reference of ``service-router``."""

    @override
    def problems(self) -> Problems:
        yield from rewrite_path_problems(self.prefix_rewrite, "PrefixRewrite")
        yield from retry_problems(self)

    @override
    def input_problems(self) -> Problems:
        warn_about_idle_retries(self)
        return iter(())


class RouteSchema(RequestSelector, frozen=True):
    """One of a router's ``Routes``."""

    destination: Destination | None = None

    @override
    def problems(self) -> Problems:
        rewrites = self.destination is not None and self.destination.prefix_rewrite
        if rewrites and not (self.http.path_exact or self.http.path_prefix):
            yield "Destination.PrefixRewrite", "needs PathExact or PathPrefix in the route's match"


class RouterEntry(Entry, frozen=True):
    """``service-router``"""

    routes: tuple[RouteSchema, ...] = ()

    @override
    def problems(self) -> Problems:
        return count_problems(self.routes, "Routes")


SERVICE_ROUTER = Kind(
    "service-router",
    RouterEntry,
    read="service",
    write="service",
    declares_service=True,
    destination_fields=("Routes.Destination.Service",),
    editor=EditorHelp(
        label="Service router",
        description="Routes HTTP requests to services by path, method and header.",
        fields={
            "Routes": "evaluated in order; the first match wins",
            "Match.HTTP": "PathPrefix, PathExact, PathRegex, Methods, Header",
            "Destination": "Service, ServiceSubset, PrefixRewrite, RequestTimeout, NumRetries",
        },
        template={
            "Routes": [
                {
                    "Match": {"HTTP": {"PathPrefix": "/admin"}},
                    "Destination": {"NumRetries": 2, "RequestTimeout": "5s"},
                }
            ]
        },
    ),
)
