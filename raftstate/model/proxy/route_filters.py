"""The compiled filters that gateway rules support and service routers do not. Times are in seconds.

Source: the HTTPRoute of Kubernetes' Gateway API.
"""

from raftstate.model.wire import Wire


class PathModifier(Wire, frozen=True, omit_defaults=True):
    """The new path of a rewrite or redirect. Exactly one of the replacements is set."""

    type: str = ""
    """Names the replacement that is set; optional."""
    replace_full_path: str | None = None
    replace_prefix_match: str | None = None


class Cors(Wire, frozen=True, omit_defaults=True):
    """Which cross-origin requests browsers may make. In each list, ``*`` stands for everything."""

    allow_origins: tuple[str, ...] = ()
    allow_methods: tuple[str, ...] = ()
    allow_headers: tuple[str, ...] = ()
    expose_headers: tuple[str, ...] = ()
    allow_credentials: bool = False
    max_age: int = 5


class RouteMirror(Wire, frozen=True):
    """A service that receives a copy of some requests."""

    service: str
    percent: float


class RouteFilters(Wire, frozen=True, omit_defaults=True):
    """The filters of a rule, or of one of its backends. A backend's rewrite takes precedence over the rule's."""

    host_rewrite: str = ""
    path_rewrite: PathModifier | None = None
    prefix_rewrite: str = ""
    """A backend's rewrite in Consul's form."""
    cors: Cors | None = None
    mirrors: tuple[RouteMirror, ...] = ()
    attempt_timeout_s: float = 0.0
    """Limits each attempt, until its response is complete."""
    retry_backoff_s: float = 0.0
    repeated_request_headers: tuple[tuple[str, str], ...] = ()
    """Added headers that a later filter adds again. A ``HeaderChange`` holds only the last value of a name."""
    repeated_response_headers: tuple[tuple[str, str], ...] = ()
