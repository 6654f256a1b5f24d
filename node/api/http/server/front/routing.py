"""A cache in front of aiohttp's router.

Each parsed request head caches its route. Routes without path parameters are also cached by method and path. A route
like ``/v1/kv/{key:.*}`` is found by its prefix. That is the only rule here that does not come from aiohttp's router,
and a test compares the two.
"""

import re

from aiohttp import web
from aiohttp.web import PlainResource, UrlMappingMatchInfo

from node.api.http.server.front.heads import Head

PrefixRoutes = dict[tuple[str, str], tuple[web.AbstractRoute, str]]


class PrefixMatch(dict[str, str]):
    """The part of ``UrlMappingMatchInfo`` that the API uses. That class has no public constructor."""

    __slots__ = ("route",)
    http_exception = None

    def __init__(self, route: web.AbstractRoute, parameter: str, value: str) -> None:
        self.route = route
        self[parameter] = value


class Router:
    """Finds the routes of plain requests."""

    def __init__(self, app: web.Application) -> None:
        self._app = app
        self._static_routes: dict[tuple[str, str], UrlMappingMatchInfo] = {}
        self._prefix_routes = _prefix_routes(app)
        self._prefixes = re.compile("|".join({re.escape(prefix) for _, prefix in self._prefix_routes}))

    def known_match(self, head: Head) -> UrlMappingMatchInfo | PrefixMatch | None:
        """Return a request's route with its parameters; None if it takes aiohttp's router to find it."""
        path = head.target.partition("?")[0]
        prefix = self._prefixes.match(path)
        if prefix and "%" not in path and (found := self._prefix_routes.get((head.method, prefix[0]))):
            route, parameter = found
            return PrefixMatch(route, parameter, path[prefix.end() :])
        return self._static_routes.get((head.method, path))

    async def resolve(self, head: Head, request: web.Request) -> UrlMappingMatchInfo:
        """Return the match of aiohttp's router, which may stand for a 404 or a 405."""
        match = await self._app.router.resolve(request)
        if match.http_exception is None:  # a 404 or 405 match cannot be shared
            head.match = match
            if isinstance(resource := match.route.resource, PlainResource):
                self._static_routes[head.method, resource.canonical] = match
        return match


def _prefix_routes(app: web.Application) -> PrefixRoutes:
    """By method and prefix: the routes that get all paths with that prefix, and the name of their parameter."""
    paths = {resource.canonical for resource in app.router.resources()}
    routes: PrefixRoutes = {}
    for resource in app.router.resources():
        prefix, _, parameter = resource.canonical.removesuffix("}").partition("{")
        takes_rest = parameter and resource.get_info()["pattern"].pattern.endswith(f"(?P<{parameter}>.*)")
        if takes_rest and sum(path.startswith(prefix) for path in paths) == 1:
            routes |= {(route.method, prefix): (route, parameter) for route in resource}
    return routes
