"""The aiohttp application: all routes of the API, and the pipeline that serves them."""

from aiohttp import web

from node.agent.agent import LocalAgent
from node.api.http.endpoints.table import all_routes
from node.api.http.requests.context import CONTEXT, Context, HttpOptions
from node.api.http.server.endpoint import Endpoint
from node.api.http.server.front.guards import FrontOptions
from node.api.http.server.front.runner import FrontRunner
from node.api.http.server.pipeline import Pipeline

_PIPELINE = web.AppKey("lictor.pipeline", Pipeline)


def create_app(agent: LocalAgent, options: HttpOptions | None = None) -> web.Application:
    """Return the API of a node. The agent must run from before the first request until after the last."""
    options = options or HttpOptions()
    ctx = Context(agent.backend, agent, options, access=agent.access)
    pipeline = Pipeline(ctx)

    @web.middleware
    async def serve_any_path(request: web.Request, handler: object) -> web.StreamResponse:
        return await pipeline.serve(request)  # also a request without a route, which aiohttp would answer itself

    async def end_streams(_: web.Application) -> None:
        agent.streams.end_all()

    # Each handler limits the size of the body it reads (413). Snapshots are streamed, so there is no global limit.
    app = web.Application(middlewares=[serve_any_path], client_max_size=options.body_bytes_max)
    app[CONTEXT] = ctx
    app[_PIPELINE] = pipeline
    app.on_shutdown.append(end_streams)
    for route in all_routes():
        resource = app.router.add_resource(route.path)
        for method in route.methods:
            endpoint = Endpoint.of(route, method, resource.canonical)
            pipeline.endpoints[resource.add_route(method, pipeline.serve)] = endpoint
    return app


def create_runner(app: web.Application, options: FrontOptions | None = None) -> FrontRunner:
    """Return the runner to serve the API with; see `node.api.http.server.front`."""
    streams = tuple(sorted({route.path.partition("{")[0] for route in all_routes() if route.streams}))
    return FrontRunner(app, app[_PIPELINE], options or FrontOptions(), streams)
