"""What follows from a route and a method alone, so that no request has to compute it."""

import msgspec

from node.api.http.requests.context import OPEN, Route

_BULK_PATHS = frozenset({"/v1/txn", "/v1/mesh/simulate", "/v1/mesh/verdicts"})
"""Requests that can cost as much as a list, although their method is not GET."""


class Endpoint(msgspec.Struct, frozen=True):
    """One method of a route."""

    route: Route
    path: str
    """With the parameters in braces, such as ``/v1/kv/{key}``."""
    name: str
    """The method and that path."""
    is_read: bool
    """Whether it has no effect and ends by itself, so that an overloaded node may reject it after it has started."""
    is_urgent: bool
    """Writes and proxies' streams do not wait for reads."""
    may_run_again: bool
    """Whether it is repeated if its token was outdated. A stream cannot start again."""
    ends_with_token: bool
    """Whether it is a stream that must end when its token is revoked. A restore may replace its own token."""

    @classmethod
    def of(cls, route: Route, method: str, path: str) -> Endpoint:
        """Return the endpoint of a route's method."""
        is_read = method == "GET" and not route.streams
        is_open = route.access is not None and route.access.kind == OPEN.kind
        return cls(
            route,
            path,
            name=f"{method} {path}",
            is_read=is_read,
            is_urgent=not is_read and route.path not in _BULK_PATHS,
            may_run_again=not (is_open or route.streams),
            ends_with_token=route.streams and method != "PUT",
        )
