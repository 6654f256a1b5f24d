"""Names the objects that a denied request was aimed at, for the audit log. Pure.

It reads the request itself, because an unknown token is denied before any handler has parsed it. Where the request
has only an ID, a server looks up the name (`node.observability.audit_log.objects.named`).
"""

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from node.api.http.requests.request_log import json_field

_BY_PATH = {
    "/v1/kv/{key}": "key/{key}",
    "/v1/config/{kind}/{name}": "{kind}/{name}",
    "/v1/connect/intentions/{id}": "intention/{id}",
    "/v1/canary/{service}": "canary/{service}",
    "/v1/query/{id}": "prepared-query/{id}",
    "/v1/acl/token/{id}/clone": "token/{id}",
    "/v1/acl/auth-method/{name}": "auth-method/{name}",
    "/v1/agent/connect/ca/leaf/{service}": "leaf/{service}",
    "/v1/agent/maintenance": "node/{node}",
    "/v1/agent/force-leave/{node}": "node/{node}",
    "/v1/operator/expel/{node}": "node/{node}",
    **{f"/v1/acl/{kind}/{{id}}": f"{kind}/{{id}}" for kind in ("token", "policy", "role", "binding-rule")},
    **{f"/v1/session/{verb}/{{id}}": "session/{id}" for verb in ("destroy", "renew")},
    **{f"/v1/agent/service/{verb}/{{id}}": "instance/{node}/{id}" for verb in ("deregister", "maintenance")},
    **{
        f"/v1/agent/check/{verb}/{{id}}": "check/{node}/{id}"
        for verb in ("deregister", "pass", "warn", "fail", "update")
    },
}
_BY_NAME = {
    "/v1/agent/service/register": "service",
    "/v1/agent/connect/proxy/{id}/stream": "service",
    "/v1/query": "prepared-query",
    **{f"/v1/acl/{kind}": kind for kind in ("policy", "role", "auth-method")},
}
"""The kinds of the routes whose body has a ``Name``."""


def denied_objects(route: str, params: Mapping[str, str], query: Mapping[str, str], body: bytes) -> list[str]:
    """Return each object's ``KIND/NAME``. ``params``: those of the path, and by default this agent's ``node``."""
    if route in _BY_PATH:
        return [_BY_PATH[route].format_map(params)]
    if route == "/v1/connect/intentions/exact":
        names = (query.get(what, "").replace("default/", "") for what in ("source", "destination"))
        return list(filter(None, [_id("intention", *names)]))
    try:
        value = msgspec.json.decode(body)
    except ValueError, RecursionError:
        return []
    return list(filter(None, _in_body(route, params["node"], value)))


def _in_body(route: str, node: str, body: Any) -> Iterator[str]:
    if route in _BY_NAME:
        yield _id(_BY_NAME[route], _at(body, "name"))
    elif route == "/v1/config":
        yield _entry(body)
    elif route == "/v1/connect/intentions":
        yield _intention(body)
    elif route == "/v1/agent/check/register":
        yield _id("check", node, _at(body, "checkid") or _at(body, "id") or _at(body, "name"))
    elif route in ("/v1/catalog/register", "/v1/catalog/deregister"):
        yield _catalog_row(body)
    elif route in ("/v1/txn", "/v1/batch") and isinstance(body, list):
        for item in body:
            yield _id("key", _at(item, "kv", "key"))
            yield _id("node", _at(item, "node", "node", "node"))
            yield from (_catalog_row(_at(item, kind)) for kind in ("service", "check"))
            yield _entry(_at(item, "configentry"))
            yield _intention(_at(item, "intention"))
            yield _id("service-intentions", _at(item, "entryjwt", "name"))
            yield from (_id(kind, _at(item, kind, "name") or _at(item, kind, "id")) for kind in ("policy", "role"))


def _catalog_row(body: Any) -> str:
    node = _at(body, "node") or _at(body, "check", "node")
    return (
        _id("service", _at(body, "service", "service"))
        or _id("instance", node, _at(body, "serviceid") or _at(body, "service", "id"))
        or _id("check", node, _at(body, "checkid") or _at(body, "check", "checkid"))
        or _id("node", node)
    )


def _entry(body: Any) -> str:
    return _id(_at(body, "kind"), _at(body, "name"))


def _intention(body: Any) -> str:
    names = _at(body, "sourcename"), _at(body, "destinationname")
    return _id("intention", *names) or _id("intention", _at(body, "id"))


def _at(value: Any, *path: str) -> Any:
    for name in path:
        value = json_field(value, name)
    return value


def _id(*parts: Any) -> str:
    return "/".join(parts) if all(part and isinstance(part, str) for part in parts) else ""
