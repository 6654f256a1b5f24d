"""Keeps the names of the OpenAPI document's components, after which generators name their types.

A component is named after its class. If two classes share a name, msgspec adds their modules' paths, which change
whenever a module moves. So give each new class a name of its own, and do not rename a class that is published.
"""

from typing import Any

from node.api.http.endpoints import agent, internal
from node.api.http.endpoints.acl import shapes
from raftstate.model.rows import kubernetes

REF_PREFIX = "#/components/schemas/"
FIXED_NAMES: dict[type, str] = {
    shapes.TokenBody: "node.api.http.endpoints.acl.shapes.TokenBody",
    agent.TokenBody: "node.api.http.endpoints.agent.TokenBody",
    internal.ServiceSummary: "node.api.http.endpoints.internal.ServiceSummary",
    kubernetes.ServiceSummary: "raftstate.model.rows.kubernetes.ServiceSummary",
}
"""The released names of the classes that share a name. They stay as they are when a class moves."""


def with_released_names(document: dict[str, Any]) -> dict[str, Any]:
    """Return a document whose components have the names that releases have published."""
    names = {f"{kind.__module__}.{kind.__qualname__}": name for kind, name in FIXED_NAMES.items()}
    result: dict[str, Any] = _with_references(document, names)
    schemas = {names.get(name, name): schema for name, schema in result["components"]["schemas"].items()}
    result["components"]["schemas"] = dict(sorted(schemas.items()))
    return result


def _with_references(value: Any, names: dict[str, str]) -> Any:
    if isinstance(value, dict):
        return {key: _with_references(item, names) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_references(item, names) for item in value]
    if isinstance(value, str) and value.startswith(REF_PREFIX):
        name = value.removeprefix(REF_PREFIX)
        return REF_PREFIX + names.get(name, name)
    return value
