"""A cache in front of aiohttp's router.

Each parsed request head caches its route. Routes without path parameters are also cached by method and path. All
paths under ``/v1/kv/`` share one route. That is the only rule here that does not come from aiohttp's router, and a
test compares the two.
"""

from __future__ import annotations

import functools
from typing import Any, cast

from aiohttp import web
from aiohttp.web_urldispatcher import PlainResource, UrlMappingMatchInfo

from node.api.http.server.front.heads import Head

KV_PREFIX = "/v1/kv/"


class Router:
    """Runs a request through the application's middlewares and handler."""

    def __init__(self, app: web.Application) -> None:
        self._app = app
        self._static_routes: dict[tuple[str, str], UrlMappingMatchInfo] = {}
        self._kv_routes: dict[str, web.AbstractRoute] = {}
        for resource in app.router.resources():
            if resource.canonical == KV_PREFIX + "{key}":
                self._kv_routes |= {route.method: route for route in resource}
        self._chains: dict[Any, Any] = {}

    async def handle(self, head: Head, request: web.Request) -> web.StreamResponse:
        """Return the response. Exceptions that no middleware catches propagate."""
        match = head.match
        if match is None:
            match = await self.match(request)
            if match.http_exception is None:  # a 404 or 405 match cannot be shared
                head.match = match
        request._match_info = match
        handler = match.handler
        chain = self._chains.get(handler)
        if chain is None:
            chain = self._chain(handler, cache=match.http_exception is None)
        return cast(web.StreamResponse, await chain(request))

    async def match(self, request: web.Request) -> UrlMappingMatchInfo:
        """Return the request's route with its parameters, or the route that returns 404 or 405."""
        method = request.method
        path = request.rel_url.raw_path
        match_info = self._static_routes.get((method, path))
        if match_info is not None:
            return match_info
        route = self._kv_routes.get(method) if path.startswith(KV_PREFIX) and "%" not in path else None
        if route is not None:
            match_info = UrlMappingMatchInfo({"key": path[len(KV_PREFIX) :]}, route)
        else:
            match_info = await self._app.router.resolve(request)
        match_info.add_app(self._app)
        match_info.freeze()
        if match_info.http_exception is None and isinstance(match_info.route.resource, PlainResource):
            self._static_routes[method, path] = match_info
        return match_info

    def _chain(self, handler: Any, *, cache: bool) -> Any:
        """Wrap the handler in the middlewares, with the first one outermost."""
        chain = handler
        for middleware in reversed(self._app.middlewares):
            chain = functools.partial(cast(Any, middleware), handler=chain)
        if cache:
            self._chains[handler] = chain
        return chain
