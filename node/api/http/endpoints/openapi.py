"""``/v1/openapi.json``: the OpenAPI document, generated from the route table."""

import re
from functools import cache
from typing import Any, Never

import msgspec
from aiohttp import web

from node.api.http.requests.context import OPEN, Context, Route, Routes
from node.api.http.responses.respond import json_response
from node.observability.traffic.pairs import Time
from node.tasks import LOADING
lazy from node.api.http.endpoints.openapi_names import with_released_names
lazy from node.api.http.endpoints.table import all_routes

routes = Routes("openapi", read=OPEN)
_PARAMETER = re.compile(r"\{(\w+)(?::[^{}]*(?:\{[^{}]*\}[^{}]*)*)?\}")

_QUERY_PARAMETERS = {
    "index": "Block until the index exceeds this one.",
    "wait": "Maximum time to block, such as 30s or 5m; at most 10m.",
    "stale": "Allow any node to respond, possibly with stale data. Takes no value.",
    "consistent": "Make the leader confirm its leadership with a quorum first. Takes no value.",
    "cached": "Respond from this agent's local cache. Takes no value.",
    "filter": "Consul's filter expression.",
    "near": "Sort this node first, then its zone and region; _agent means the agent's own node.",
    "pretty": "Indent the JSON. Takes no value.",
}
_STATUS_DESCRIPTIONS = {
    409: "Nothing was changed; the errors give the reason.",
    429: "Warning: not fully healthy.",
    503: "Critical.",
}
_CUSTOM_SCHEMAS: dict[type, dict[str, Any]] = {Time: {"type": "string"}}
_BLOCKING_PATHS = (
    "/v1/catalog/", "/v1/health/", "/v1/kv/", "/v1/session/", "/v1/connect/", "/v1/config",
    "/v1/agent/connect/ca", "/v1/mesh/",
)  # fmt: skip


def describe(table: list[Route], version: str) -> dict[str, Any]:
    """Return the OpenAPI 3.1 document of a route table."""
    bodies = dict.fromkeys(route.body for route in table if route.body not in (None, bytes))
    responses = dict.fromkeys(route.response for route in table if route.response not in (None, bytes, Never))
    kinds = list(bodies | responses)
    shapes, components = msgspec.json.schema_components(
        kinds, ref_template="#/components/schemas/{name}", schema_hook=_CUSTOM_SCHEMAS.__getitem__
    )
    request_schemas = msgspec.json.schema_components(bodies)[1]
    for name, component in components.items():
        if name not in request_schemas and "properties" in component:
            component["additionalProperties"] = False  # responses have only the declared fields
    schemas = dict(zip(kinds, shapes, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for route in (item for item in table if item.path.startswith("/v1/")):
        path = _PARAMETER.sub(r"{\1}", route.path)
        names = _PARAMETER.findall(route.path)
        for method in route.methods:
            paths.setdefault(path, {})[method.lower()] = _operation(route, method, path, names, schemas)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Lictor: Consul's HTTP API v1",
            "version": version,
            "description": "Errors are plain text. Reads return X-Consul-Index, KnownLeader and LastContact.",
        },
        "paths": dict(sorted(paths.items())),
        "components": {"schemas": dict(sorted(components.items()))},
    }


def _operation(
    route: Route, method: str, path: str, names: list[str], schemas: dict[Any, dict[str, Any]]
) -> dict[str, Any]:
    parameters: list[dict[str, Any]] = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}} for name in names
    ]
    if method == "GET" and path.startswith(_BLOCKING_PATHS):
        parameters += [
            {"name": name, "in": "query", "description": text, "schema": {"type": "string"}}
            for name, text in _QUERY_PARAMETERS.items()
        ]
    operation: dict[str, Any] = {
        "summary": route.summary,
        "operationId": f"{route.group}.{route.name}.{method.lower()}",
        "tags": [route.group],
        "responses": _responses(route, schemas),
    }
    if parameters:
        operation["parameters"] = parameters
    if method in ("PUT", "POST"):
        body = schemas.get(route.body, {})
        operation["requestBody"] = {"required": bool(body), "content": {_media(route.body): {"schema": body}}}
    return operation


def _responses(route: Route, schemas: dict[Any, dict[str, Any]]) -> dict[str, Any]:
    responses: dict[str, Any] = {}
    for status in () if route.response is Never else route.statuses:
        response: dict[str, Any] = {"description": _STATUS_DESCRIPTIONS.get(status, "Done.")}
        if route.response is not None:
            content = {_media(route.response): {"schema": schemas.get(route.response, {})}}
            response["content"] = content | ({route.text: {"schema": {}}} if route.text else {})
        responses[str(status)] = response
    responses["default"] = {
        "description": "An error message in plain text.",
        "content": {"text/plain": {"schema": {"type": "string"}}},
    }
    return responses


def _media(kind: Any) -> str:
    """Return the media type of a body: bytes are a snapshot, a value or a stream, everything else is JSON."""
    return "application/octet-stream" if kind is bytes else "application/json"


@cache
def _document(version: str) -> dict[str, Any]:
    return with_released_names(describe(all_routes(), version))


@routes.add("GET", "/v1/openapi.json", response=dict[str, Any])
async def openapi(ctx: Context, request: web.Request) -> web.StreamResponse:
    """This OpenAPI document."""
    return json_response(await LOADING.run(_document, ctx.options.lictor_version))
