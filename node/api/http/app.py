"""The aiohttp application: all route tables and middlewares of the API."""

from __future__ import annotations

from functools import cache

from aiohttp import web

from node.agent.agent import LocalAgent
from node.api.http.endpoints.table import all_routes, routes_by_name
from node.api.http.requests.context import CONTEXT, Context, HttpOptions, RemoteHandler
from node.api.http.server.fair_share import handler_of
from node.api.http.server.front.guards import FrontOptions
from node.api.http.server.front.runner import FrontRunner
from node.api.http.server.middleware import guard
from node.backend.acl.tokens import AccessControl
from node.backend.interface import Backend


def create_app(
    backend: Backend,
    agent: LocalAgent,
    options: HttpOptions | None = None,
    *,
    access: AccessControl | None = None,
) -> web.Application:
    """Return the API of a node. The agent must run from before the first request until after the last.

    ``access``: set to enforce access control.
    """
    options = options or HttpOptions()
    # Each handler limits the size of the body it reads (413). Snapshots are streamed, so there is no global limit.
    app = web.Application(middlewares=[guard], client_max_size=options.body_bytes_max)
    app[CONTEXT] = Context(backend, agent, options, access=access)

    app[CONTEXT].other_datacenters = _other_datacenters(app[CONTEXT])

    async def end_streams(_: web.Application) -> None:
        agent.streams.end_all()

    app.on_shutdown.append(end_streams)
    for route in all_routes():
        for method in route.methods:
            app.router.add_route(method, route.path, handler_of(route, app[CONTEXT]))
    return app


def _other_datacenters(ctx: Context) -> RemoteHandler:
    @cache
    def load() -> RemoteHandler:
        from node.api.http.server.datacenters import OtherDatacenters  # imported late: most clusters have no links

        return OtherDatacenters(ctx, routes_by_name()).handle

    async def handle(request: web.Request, datacenter: str) -> web.StreamResponse | None:
        return await load()(request, datacenter)

    return handle


def create_runner(app: web.Application, options: FrontOptions | None = None) -> FrontRunner:
    """Return the runner to serve the API with; see `node.api.http.server.front`."""
    streams = tuple(sorted({route.path.partition("{")[0] for route in all_routes() if route.streams}))
    return FrontRunner(app, options or FrontOptions(), streams)
