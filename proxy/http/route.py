"""The settings of the matched route, which the filters and the router apply."""

from proxy.http.cors import CorsPolicy
from proxy.http.counters import RouteCounters
from proxy.message.headers import HeaderNames, Headers, headers_of
from proxy.net.mypyc_hints import mypyc_attr
from raftstate.model.proxy.gateway_filters import ClientAddresses, Compression, ForwardAuth
from raftstate.model.proxy.plan import HeaderChange, Redirect
from raftstate.model.proxy.route_filters import RouteMirror
from raftstate.model.rows.jwt import JwtRequirement


class HeaderEdit:
    """A compiled :class:`~raftstate.model.proxy.plan.HeaderChange`."""

    def __init__(self, change: HeaderChange, repeated: tuple[tuple[str, str], ...] = ()) -> None:
        """``repeated`` holds the extra name-value pairs of headers that are added with more than one value."""
        removed = [name.encode() for name in (*change.remove, *change.set)]
        pairs = [*change.set.items(), *repeated, *change.add.items()]
        added = [(name.encode(), value.encode()) for name, value in pairs]
        self._removed = HeaderNames(removed) if removed else None
        self._added = headers_of(added) if added else None

    def removes(self, name: bytes) -> bool:
        """Whether the edit removes or replaces this header."""
        return self._removed is not None and self._removed.includes(name)

    def apply(self, headers: Headers) -> Headers:
        """Return the edited headers."""
        if self._removed is not None:
            headers = headers.without(self._removed)
        return headers if self._added is None else headers.plus(self._added)


class PrefixRewrite:
    """Replaces the matched prefix of a path, or the whole path if ``prefix`` is empty."""

    def __init__(self, prefix: str, replacement: str, whole_segments: bool = False) -> None:
        self.prefix = prefix.encode()
        self.replacement = replacement.encode()
        self.whole_segments = whole_segments or prefix.endswith("/")
        """Whether the rest of the path starts a new segment, instead of extending the replacement's last one."""
        self.joins_segments = self.whole_segments or replacement.endswith("/")
        """Whether a slash always separates the replacement from the rest of the path."""


@mypyc_attr(allow_interpreted_subclasses=True)
class RouteSettings:
    """The settings of one route. A timeout of 0 means that the route sets none."""

    def __init__(self, service: str = "", protocol: str = "") -> None:
        self.service = service
        """The destination; empty if the route has none, as when no rule of a gateway's listener matches."""
        self.protocol = protocol
        """The destination's protocol. Set only at gateways, whose routes lead to services of different protocols."""
        self.counters: RouteCounters | None = None
        """Set at gateways only, and shared by all rules of a route."""
        self.label = ""
        """The `Match.label` of the last rule that led here; empty if there is none."""
        self.jwt: tuple[JwtRequirement, ...] = ()
        self.redirect: Redirect | None = None
        self.client_addresses: ClientAddresses | None = None
        self.forward_auth: ForwardAuth | None = None
        self.compression: Compression | None = None
        self.grpc_web = False
        self.rewrites: tuple[PrefixRewrite, ...] = ()
        self.host_rewrite = b""
        self.cors: CorsPolicy | None = None
        self.mirrors: tuple[RouteMirror, ...] = ()
        self.request_edits: tuple[HeaderEdit, ...] = ()
        self.response_edits: tuple[HeaderEdit, ...] = ()
        self.request_timeout_s = 0.0
        self.idle_timeout_s = 0.0
        self.attempt_timeout_s = 0.0
        """Limits each attempt, until its response is complete."""
        self.retry_backoff_s = 0.0
        self.attempts_max = 0
        """0 means the upstream's default."""
        self.retry_statuses: frozenset[int] = frozenset()
        self.retry_grpc: frozenset[bytes] = frozenset()
        """gRPC statuses that are retried if they arrive in a trailers-only response."""
        self.counts_resets = False
        """Whether the app's sidecar passes connection resets on instead of retrying, so that each uses an attempt."""
        self.retry_resets = False
        """Whether a request whose connection was lost is retried whatever its method."""
