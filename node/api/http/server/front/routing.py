"""A cache in front of aiohttp's router.

Each parsed request head caches its route. Routes without path parameters are also cached by method and path. A route
like ``/v1/kv/{key:.*}`` is found by its prefix. That is the only rule here that does not come from aiohttp's router,
and a test compares the two.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Awaitable, Callable
from typing import Any, cast

from aiohttp import web
from aiohttp.web_urldispatcher import PlainResource, UrlMappingMatchInfo

from node.api.http.server.front.heads import Head
from node.api.http.server.front.request import PlainRequest

PrefixRoutes = dict[tuple[str, str], tuple[web.AbstractRoute, str]]
Handler = Callable[[PlainRequest], Awaitable[web.StreamResponse]]


class Router:
    """Runs a request through the application's middlewares and handler."""

    def __init__(self, app: web.Application) -> None:
        self._app = app
        self._static_routes: dict[tuple[str, str], UrlMappingMatchInfo] = {}
        self._prefix_routes = _prefix_routes(app)
        self._prefixes = re.compile("|".join({re.escape(prefix) for _, prefix in self._prefix_routes}))
        self._chains: dict[web.AbstractRoute, Handler] = {}

    def handle(self, head: Head, request: PlainRequest) -> Awaitable[web.StreamResponse]:
        """Return the response. Exceptions that no middleware catches propagate."""
        if head.match is None:
            head.match = self.known_match(head)
            if head.match is None:
                return self._resolve_and_handle(head, request)
        request.match_info = head.match
        route = head.match.route
        if route not in self._chains:
            self._chains[route] = self._chain(route)
        return self._chains[route](request)

    def known_match(self, head: Head) -> UrlMappingMatchInfo | None:
        """Return a request's route with its parameters; None if it takes aiohttp's router to find it."""
        path = head.target.partition("?")[0]
        prefix = self._prefixes.match(path)
        if prefix and "%" not in path and (found := self._prefix_routes.get((head.method, prefix[0]))):
            route, parameter = found
            return UrlMappingMatchInfo({parameter: path[prefix.end() :]}, route)
        return self._static_routes.get((head.method, path))

    async def _resolve_and_handle(self, head: Head, request: PlainRequest) -> web.StreamResponse:
        match = await self._app.router.resolve(cast(web.Request, request))
        if match.http_exception is None:  # a 404 or 405 match cannot be shared
            head.match = match
            if isinstance(resource := match.route.resource, PlainResource):
                self._static_routes[head.method, resource.canonical] = match
        request.match_info = match
        return await self._chain(match.route)(request)

    def _chain(self, route: web.AbstractRoute) -> Handler:
        """Wrap a route's handler in the middlewares, with the first one outermost."""
        chain: Any = route.handler
        for middleware in reversed(self._app.middlewares):
            chain = functools.partial(cast(Any, middleware), handler=chain)
        return cast(Handler, chain)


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
