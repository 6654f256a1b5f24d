"""Builds the commands of fast-path writes (`front/writes.py`), which depend only on the request's path and body."""

from __future__ import annotations

from collections.abc import Mapping

from node.api.http.endpoints.kv import check_writable
from node.api.http.endpoints.registrations import Registration, registration
from node.api.http.requests.context import Context
from node.api.http.requests.errors import BadRequest, HttpError
from node.api.http.server.front.writes import CommandBuilder
from node.config.input.consul_json import loads
from raftstate.state import commands


def _register(ctx: Context, _: str, body: bytes) -> commands.CatalogRegister:
    return registration(ctx, loads(body, Registration))


def _set_key(ctx: Context, key: str, body: bytes) -> commands.KVSet:
    if not key:
        raise BadRequest("Missing key name")
    check_writable(key)
    if len(body) > ctx.options.kv_value_bytes_max:
        raise HttpError(413, "too large")
    return commands.KVSet(key, body)


PLAIN_WRITES: Mapping[tuple[str, str], CommandBuilder] = {
    ("PUT", "/v1/catalog/register"): _register,
    ("PUT", "/v1/kv/{key}"): _set_key,
}
"""Keyed by the route's method and path."""
