"""The API's routes by name."""

from aiohttp import web

from node.api.http.endpoints.table import all_routes
from node.api.http.requests.context import Route


def canonical(path: str) -> str:
    """Return a route's path as aiohttp names its resource: parameters without their patterns."""
    return str(web.UrlDispatcher().add_resource(path).canonical)


def routes_by_name() -> dict[str, Route]:
    """Return every endpoint by method and path, such as ``GET /v1/kv/{key}``."""
    return {f"{method} {canonical(route.path)}": route for route in all_routes() for method in route.methods}
