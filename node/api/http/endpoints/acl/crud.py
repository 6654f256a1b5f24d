"""Helpers for ``/v1/acl``, and the CRUD endpoints shared by policies, roles, auth methods and binding rules."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote

from aiohttp import web

from node.api.http.reads.reading import query_response, read
from node.api.http.requests.context import Context, Handler, Routes
from node.api.http.requests.errors import BadRequest, HttpError, NotFound
from node.api.http.requests.permit import PRINCIPAL, request_token
from node.api.http.responses.respond import json_response
from node.api.http.writes.ids import imported_id, new_id, uuid_of
from node.api.http.writes.writing import body_as, request_digest, request_id
from node.backend.acl.tokens import ANONYMOUS_NAME
from node.backend.state_reads.read_ahead import Query, ReadAhead
from node.server.acl_management.acl_writes import AclCommand, open_secrets, write_acl
from raftstate.acl import WRITE
from raftstate.model.rows.acl import ANONYMOUS_ID, Policy, Role
from raftstate.state.commands import BootstrapACL

DISABLED = "ACL support disabled"


def when_enabled(handler: Handler) -> Handler:
    """Wrap a handler so that it returns Consul's error when ACLs are disabled."""

    async def wrapper(ctx: Context, request: web.Request) -> web.StreamResponse:
        if ctx.access is None:
            raise HttpError(401, DISABLED)
        return await handler(ctx, request)

    return wrapper


async def write(ctx: Context, request: web.Request, command: AclCommand, secret: str = "") -> Any:
    """Send the command to a server, which checks the request's token.

    ``secret`` is the secret of the token being written.
    """
    # A bootstrap's caller has no token, so its retry must have the same secret to get the first result.
    digest = "" if isinstance(command, BootstrapACL) else request_digest(request)
    return await write_acl(ctx.unfiltered, request_token(request), command, request_id(request), secret, digest)


def reading_back(ctx: Context, request: web.Request, *queries: Query) -> ReadAhead:
    """Have the reply to an ACL write bring these results. It also renews the cached copy of the request's token."""
    if ctx.is_remote or ctx.access is None:
        return ReadAhead()
    own_token = {"secret_hash": ctx.access.hash_for(request_token(request)), "datacenter": ctx.datacenter}
    return ReadAhead.with_write([("acl.resolve", own_token), *queries])


async def replace(ctx: Context, request: web.Request, what: str, command: AclCommand, secret: str = "") -> None:
    """Write a row with check-and-set, so that a concurrently deleted row is not recreated.

    Raises HttpError if the row has changed since it was read.
    """
    if not await write(ctx, request, command, secret):
        raise HttpError(409, f"{what}: it has changed since you read it. Read it again, and repeat the change")


def deleted_since(what: str) -> HttpError:
    """Return the error for a write, usually a retry, whose row no longer exists."""
    return HttpError(409, f"{what} was written, but it has been deleted since")


async def decrypt_secrets(ctx: Context, request: web.Request, sealed: Mapping[str, bytes]) -> dict[str, str]:
    """Decrypt secrets and return them by name. The result is empty if the request's token lacks ``acl:write``."""
    principal = request.get(PRINCIPAL)
    if principal is None or not principal.authorizer.allows("acl", "", WRITE):
        return {}
    return await open_secrets(ctx.unfiltered, request_token(request), sealed)


async def policy_names(ctx: Context) -> dict[str, str]:
    """Return the names of all policies by id."""
    return {row.id: row.name for row in (await ctx.backend.query("acl.policies")).decode(list[Policy])}


async def role_names(ctx: Context) -> dict[str, str]:
    """Return the names of all roles by id."""
    return {row.id: row.name for row in (await ctx.backend.query("acl.roles")).decode(list[Role])}


def id_from_path(request: web.Request, what: str) -> str:
    """Return the UUID in the path, in lowercase. The anonymous token's name is also accepted. Raises BadRequest."""
    provided: str = request.match_info["id"]
    if (what, provided) == ("token", ANONYMOUS_NAME):
        return ANONYMOUS_ID
    return uuid_of(provided, f"Invalid {what} ID")


@dataclass(frozen=True)
class ObjectType[Row, Body]:
    """One kind of ACL object, such as roles, and its endpoints."""

    what: str
    """What a row is called, such as ``binding rule``."""
    plural: str
    row: type[Row]
    body: type[Body]
    response: Any
    """The type of a row in responses."""
    from_body: Callable[[Context, Body, str, Row | None], Awaitable[tuple[Row, str]]]
    """Builds a row and its secret from a body, a key and the existing row. Raises BadRequest."""
    render: Callable[[Context, web.Request, Sequence[Row], bool], Awaitable[Sequence[Any]]]
    """Converts rows to responses. The last argument is True for a list request, whose filters it also applies."""
    upsert: Callable[..., AclCommand]
    delete: Callable[[str], AclCommand]
    key: str = "id"
    """The field that identifies a row: ``id``, or ``name`` for rows without an ID."""
    readable_by_name: bool = False
    """Whether rows with an id can be read by their names too."""
    after_delete: Callable[[Context, str], Awaitable[None]] | None = None
    """Called with the key of a deleted row."""

    def _key_params(self, request: web.Request) -> dict[str, str]:
        """Return the key or name in the path as query parameters. Raises BadRequest."""
        name = request.match_info.get("name")
        if name is None:
            return {"id": id_from_path(request, self.what)}
        return {"name": unquote(name)}  # Consul's Go client escapes it twice, and no name contains a percent sign

    def _row_query(self, key: str) -> Query:
        return f"acl.{self.what.replace(' ', '_')}", {self.key: key}

    async def _stored_row(self, ctx: Context, key: str) -> Row | None:
        """Read the row with this key from the leader."""
        result = await ctx.backend.query(*self._row_query(key))
        return result.decode(self.row) if result.raw is not None else None

    async def read_all(self, ctx: Context, request: web.Request) -> web.StreamResponse:
        """Return all rows."""
        result = await read(ctx, request, f"acl.{self.plural.replace(' ', '_')}", rows=False)
        rows: list[Row] = result.decode(list[self.row])  # type: ignore[name-defined]
        return query_response(result, await self.render(ctx, request, rows, True))

    async def read(self, ctx: Context, request: web.Request) -> web.StreamResponse:
        """Return one row by key or name."""
        result = await read(ctx, request, f"acl.{self.what.replace(' ', '_')}", self._key_params(request), rows=False)
        if result.raw is None:
            raise HttpError(404, f"Requested {self.what} does not exist: ACL not found", result.headers)
        return query_response(result, (await self.render(ctx, request, [result.decode(self.row)], False))[0])

    async def create(self, ctx: Context, request: web.Request) -> web.StreamResponse:
        """Create a row. If rows are identified by name, this replaces any row with the same name."""
        body: Any = await body_as(ctx, request, self.body)
        if self.key == "name":
            return await self._put(ctx, request, body, body.name, await self._stored_row(ctx, body.name))
        if body.id:
            raise BadRequest(f"Cannot specify the ID when creating a new {self.what}")
        id = imported_id(request) or new_id(request, f"acl {self.what}")
        return await self._put(ctx, request, body, id, None)

    async def update(self, ctx: Context, request: web.Request) -> web.StreamResponse:
        """Replace a row."""
        key = self._key_params(request)[self.key]
        body = await body_as(ctx, request, self.body)
        provided = getattr(body, self.key)
        if provided and (provided if self.key == "name" else provided.lower()) != key:
            raise BadRequest(f"{self.what.capitalize()} {self.key.upper()} in URL and payload do not match")
        old = await self._stored_row(ctx, key)
        if old is None and self.key == "id":
            raise NotFound(f"Requested {self.what} does not exist: ACL not found")
        return await self._put(ctx, request, body, key, old)

    async def remove(self, ctx: Context, request: web.Request) -> web.StreamResponse:
        """Delete a row."""
        key = self._key_params(request)[self.key]
        await write(ctx, request, self.delete(key))
        if self.after_delete is not None:
            await self.after_delete(ctx, key)
        return json_response(True)

    async def _put(self, ctx: Context, request: web.Request, body: Body, key: str, old: Any) -> web.Response:
        row, secret = await self.from_body(ctx, body, key, old)
        command = self.upsert(row, cas_index=old.modify_index if old else 0)
        with reading_back(ctx, request, self._row_query(key)):
            await replace(ctx, request, f"{self.what.capitalize()} {key}", command, secret)
            stored_row = await self._stored_row(ctx, key)
        if stored_row is None:
            raise deleted_since(f"{self.what.capitalize()} {key}")
        return json_response((await self.render(ctx, request, [stored_row], False))[0])


def add_endpoints(routes: Routes, object_type: ObjectType[Any, Any], *, listing: str, deletion: str) -> None:
    """Add the endpoints of one type of ACL object.

    ``listing`` and ``deletion`` are the summaries of the list and delete endpoints.
    """
    what = object_type.what
    path = f"/v1/acl/{object_type.what.replace(' ', '-')}"
    item = f"{path}/{{{object_type.key}}}"
    with_article = f"{'an' if what[0] in 'aeiou' else 'a'} {what}"

    def add(methods: str, path: str, handler: Handler, name: str, summary: str, **options: Any) -> None:
        routes.add(methods, path, name=name.replace(" ", "_"), summary=summary, **options)(handler)

    write_types = {"body": object_type.body, "response": object_type.response}
    list_type = list[object_type.response]  # type: ignore[name-defined]
    add(
        "GET",
        f"/v1/acl/{object_type.plural.replace(' ', '-')}",
        object_type.read_all,
        object_type.plural,
        listing,
        response=list_type,
    )
    add("PUT", path, object_type.create, f"create {what}", f"Create {with_article}", **write_types)
    if object_type.readable_by_name:
        by_name = f"{path}/name/{{name:.+}}"
        add(
            "GET",
            by_name,
            object_type.read,
            f"{what} by name",
            f"{with_article.capitalize()} by name",
            response=object_type.response,
        )
    add(
        "GET",
        item,
        object_type.read,
        what,
        f"{with_article.capitalize()} by {object_type.key}",
        response=object_type.response,
    )
    add("PUT", item, object_type.update, f"update {what}", f"Replace {with_article}", **write_types)
    add("DELETE", item, object_type.remove, f"delete {what}", deletion, response=bool)
