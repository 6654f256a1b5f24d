"""``/v1/kv``: keys and values, with check-and-set and locks."""

import base64
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, Never

from aiohttp import web

from node.api.http.reads.lists import list_response
from node.api.http.reads.reading import ReadResult, query_response, read
from node.api.http.requests.context import COMMAND, FILTER, OPEN, Access, Context, Routes
from node.api.http.requests.errors import BadRequest, HttpError
from node.api.http.requests.options import path_part, query_uint
from node.api.http.responses.respond import json_response
from node.api.http.writes.writing import read_body, write
from node.backend.acl.agent_calls import COORDINATES, EVENTS
from node.backend.acl.permissions import ALL, Permission
from node.backend.acl.secret_keys import secret_permissions
from raftstate.acl import LIST, READ
from raftstate.model.rows.kv import RESERVED_PREFIX, KVEntry
from raftstate.state import commands

routes = Routes("kv", read=FILTER, write=COMMAND)


def _permissions(ctx: Context, request: web.Request) -> tuple[Permission, ...]:
    is_list = "recurse" in request.query or "keys" in request.query
    return read_permissions(ctx, request.match_info["key"], is_list=is_list)


def read_permissions(ctx: Context, key: str, *, is_list: bool) -> tuple[Permission, ...]:
    """A single key needs the read permission; lists are filtered, and may need the list permission."""
    others = _other_permissions(key) if key.startswith(RESERVED_PREFIX) else ()
    if is_list:
        return (Permission("key", LIST, key), *others) if ctx.options.key_list_policy else others
    return (Permission("key", READ, key), *others)


def _other_permissions(prefix: str) -> tuple[Permission, ...]:
    """Return the permissions for the secrets, the events and the coordinates under a reserved prefix."""
    return secret_permissions(prefix) + tuple(
        Permission(resource, READ, scope=ALL)
        for resource, folder in (("event", EVENTS), ("node", COORDINATES))
        if prefix.startswith(folder) or folder.startswith(prefix)
    )


def check_writable(key: str) -> None:
    """Reject changes to Lictor's internal keys. Raises HttpError."""
    if key.startswith(RESERVED_PREFIX):
        raise HttpError(403, f"keys under {RESERVED_PREFIX} are reserved for Lictor and cannot be changed")


def decoded_value(ctx: Context, key: str, value: str) -> bytes:
    """Decode a key's base64 value. Raises HttpError."""
    try:
        decoded = base64.b64decode(value, validate=True)
    except ValueError as error:
        raise BadRequest(f"Value of key {key[:100]!r} is not base64: {error}") from error
    if len(decoded) > ctx.options.kv_value_bytes_max:
        raise HttpError(413, f"Value for key {key[:100]!r} is too large")
    return decoded


@routes.add(
    "GET", "/v1/kv/{key:.*}", access=Access("filter", _permissions), response=list[KVEntry | str], text="text/plain"
)
async def get(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Read a key. ``?recurse`` returns all keys under a prefix, and ``?keys`` only their names."""
    key: str = request.match_info["key"]
    if "keys" in request.query:
        separator = request.query.get("separator", request.query.get("seperator", ""))  # Consul's first spelling
        params = {"prefix": key, "separator": separator}
        result = await read(ctx, request, "kv.keys", params, rows=False)
        return await _listing(result, key, str, is_found=not key)
    if "recurse" in request.query:
        result = await read(ctx, request, "kv.list", {"prefix": key}, rows=False)
        return await _listing(result, key, attrgetter("key"))
    if not key:
        raise BadRequest("Missing key name")
    result = await read(ctx, request, "kv.get", {"key": key}, rows=False)
    entry = result.optional(KVEntry)
    if entry is None:
        return _not_found(result)
    if "raw" in request.query:
        headers = result.headers | {"Content-Security-Policy": "sandbox", "X-Content-Type-Options": "nosniff"}
        return web.Response(body=entry.value or b"", headers=headers, content_type="text/plain")
    return query_response(result, [entry])


@routes.add("GET PUT DELETE", "/v1/kv", access=OPEN, response=Never)
async def without_slash(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Redirect to ``/v1/kv/``."""
    query = f"?{request.rel_url.raw_query_string}" if request.query_string else ""
    raise HttpError(301, "Moved Permanently", {"Location": f"/v1/kv/{query}"})


async def _listing(
    result: ReadResult, prefix: str, name_of: Callable[[Any], str], *, is_found: bool = False
) -> web.StreamResponse:
    """Return keys or entries. The reserved ones are listed only if the prefix names them."""
    hides_reserved = prefix != RESERVED_PREFIX and RESERVED_PREFIX.startswith(prefix)

    def listed(rows: Sequence[Any]) -> Sequence[Any]:
        return [row for row in rows if not name_of(row).startswith(RESERVED_PREFIX)] if hides_reserved else rows

    # The reserved keys are adjacent, so the first and the last row tell whether there is any other.
    if not (is_found or listed(result.raw[:1] + result.raw[-1:])):
        return _not_found(result)
    return await list_response(result.raw, listed, result.headers, variant="kv")


def _not_found(result: ReadResult) -> web.Response:
    """Return an empty 404 with the index, so that a client can block until the key exists."""
    return web.Response(status=404, headers=result.headers)


@routes.add("PUT", "/v1/kv/{key:.*}", body=bytes, response=bool)
async def put(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Set a key and its ``?flags=``. ``?cas=``, ``?acquire=`` and ``?release=`` make the write conditional."""
    key = path_part(request, "key", "key name")
    check_writable(key)
    conditions = [name for name in ("cas", "acquire", "release") if name in request.query]
    if len(conditions) > 1:
        raise BadRequest(f"Conflicting flags: {' and '.join(conditions)}")
    flags = query_uint(request, "flags") or 0
    cas = query_uint(request, "cas")
    value = await _value(ctx, request, key)
    command: Any
    if cas is not None:
        command = commands.KVCas(key=key, value=value, index=cas, flags=flags)
    elif "acquire" in request.query:
        command = commands.KVLock(key=key, value=value, session=request.query["acquire"], flags=flags)
    elif "release" in request.query:
        command = commands.KVUnlock(key=key, value=value, session=request.query["release"], flags=flags)
    else:
        command = commands.KVSet(key=key, value=value, flags=flags)
    return json_response(await write(ctx, request, command))


async def _value(ctx: Context, request: web.Request, key: str) -> bytes:
    limit = ctx.options.kv_value_bytes_max
    try:
        return await read_body(request, limit)
    except HttpError as error:
        if error.status != 413:
            raise
        text = f"Value for key {key[:100]!r} is too large, max allowed is {limit} bytes."
        raise HttpError(413, text, error.headers) from None


@routes.add("DELETE", "/v1/kv/{key:.*}", response=bool)
async def delete(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Delete a key, or with ``?recurse`` all keys under a prefix."""
    key = request.match_info["key"]
    cas = query_uint(request, "cas")
    check_writable(key)
    if "recurse" in request.query:
        if cas is not None:
            raise BadRequest("Conflicting flags: cas and recurse")
        return json_response(
            await write(ctx, request, commands.KVDeleteTree(prefix=key, keep_prefix=RESERVED_PREFIX))
        )
    if not key:
        raise BadRequest("Missing key name")
    return json_response(await write(ctx, request, commands.KVDelete(key=key, cas_index=cas)))
