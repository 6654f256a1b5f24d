"""``PUT /v1/batch``: atomic changes to intentions, configuration entries, keys, policies and roles.

A Lictor extension.
"""

from collections.abc import Iterable
from typing import Any

import msgspec
from aiohttp import web

from node.api.http.endpoints.acl.crud import DISABLED, policy_names
from node.api.http.endpoints.acl.shapes import PolicyBody, RoleBody, policy_from_body, role_from_body
from node.api.http.endpoints.config import checked_entry
from node.api.http.endpoints.intentions import IntentionBody, prepare_intention
from node.api.http.endpoints.kv import check_writable, decoded_value
from node.api.http.requests.context import COMMAND, FILTER, Context, Routes
from node.api.http.requests.errors import BadRequest, HttpError
from node.api.http.requests.redaction import without_private_keys
from node.api.http.responses.respond import json_response
from node.api.http.writes.certificate_keys import changed_secrets, with_sealed_keys
from node.api.http.writes.entry_limits import require_within_limits
from node.api.http.writes.ids import new_id, uuid_of
from node.api.http.writes.protocols import validate_protocols
from node.api.http.writes.write_permissions import authorize_command
from node.api.http.writes.writing import body_as, request_id, warn_of_rules
from node.backend.acl.tokens import caller_token
from node.server.acl_management.batch_writes import write_batch
from node.tasks import VALIDATION
from raftstate.entries.validation import input_problems_of
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.values.input_warnings import WarningsTo
from raftstate.model.wire import Wire
from raftstate.state import commands as c
lazy from node.api.http.writes import dry_run
lazy from node.api.http.writes.entry_warnings import warnings_of

routes = Routes("batch", write=COMMAND)
SET = "set"
DELETE = "delete"
CHANGES_MAX = 65536
"""More than the valid changes that fit into a body of 1 MiB."""


class KeyBody(Wire, frozen=True):
    """A key with its value in base64."""

    key: str = ""
    value: str = ""
    flags: int = 0


class EntryJwtBody(Wire, frozen=True):
    """The top-level ``JWT`` of a service's ``service-intentions`` entry. Its sources are not changed."""

    name: str = ""
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")
    meta: dict[str, str] | None = None
    """The entry's ``Meta``. If it is omitted, the entry keeps it."""


class ChangeBody(Wire, frozen=True):
    """One change, which sets or deletes exactly one row.

    A row to delete is identified by ``ID`` (intentions, policies and roles), by ``Kind`` and ``Name``, or by ``Key``.
    """

    verb: str = SET
    index: int | None = None
    """The ModifyIndex that the row must have; 0 means that it must not exist."""
    intention: IntentionBody | None = None
    config_entry: dict[str, Any] | None = None
    policy: PolicyBody | None = None
    role: RoleBody | None = None
    kv: KeyBody | None = None
    entry_jwt: EntryJwtBody | None = msgspec.field(default=None, name="EntryJWT")


@routes.add("PUT", "/v1/batch", body=tuple[ChangeBody, ...], response=bool)
async def batch(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Apply several changes atomically. Names in intentions are services, or ``service:instance``."""
    command = await with_sealed_keys(ctx.backend, await _authorized_batch(ctx, request))
    result = await write_batch(ctx.unfiltered, caller_token.get(), command, request_id(request))
    await warn_of_rules(ctx, [change.command for change in command.changes])
    return json_response(result)


@routes.add("PUT", "/v1/batch/check", body=tuple[ChangeBody, ...], response=bool)
async def check(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Validate a batch without applying it."""
    command = await _authorized_batch(ctx, request)
    has_roles = any(isinstance(change.command, c.UpsertRole) for change in command.changes)
    await dry_run.validate_batch(ctx, command, await policy_names(ctx) if has_roles else {})
    return json_response(True)


@routes.add("PUT", "/v1/batch/secrets", body=tuple[ChangeBody, ...], response=list[list[str]])
async def secrets(ctx: Context, request: web.Request) -> web.StreamResponse:
    """For each change of a batch, list the secret fields that differ from the stored ones. Nothing is written."""
    command = await _authorized_batch(ctx, request)
    return json_response([await changed_secrets(ctx.backend, change.command) for change in command.changes])


@routes.add("PUT", "/v1/batch/warnings", access=FILTER, body=tuple[ChangeBody, ...], response=list[str])
async def warnings(ctx: Context, request: web.Request) -> web.StreamResponse:
    """List a batch's dangling references and the rules in it that can never match. Nothing is written."""
    body = await _changes_in(ctx, request)
    builder = _ChangeBuilder(ctx, request)
    input_warnings: list[str] = []
    with WarningsTo(input_warnings.append):
        numbered = ((number, item) for number, item in enumerate(body) if not (item.policy or item.role))
        changes = await VALIDATION.run(builder.changes, numbered)
    entry_warnings = await warnings_of(ctx, [change.command for change in changes])
    return json_response([without_private_keys(text) for text in dict.fromkeys((*input_warnings, *entry_warnings))])


async def _changes_in(ctx: Context, request: web.Request) -> tuple[ChangeBody, ...]:
    bytes_max = ctx.options.large_body_bytes_max
    return await body_as(ctx, request, tuple[ChangeBody, ...], check_length=_require_few, bytes_max=bytes_max)


async def _authorized_batch(ctx: Context, request: web.Request) -> c.Batch:
    """Return the request's changes. Raises HttpError, or Refused if the token lacks permission."""
    body = await _changes_in(ctx, request)
    builder = _ChangeBuilder(ctx, request)
    if any(item.role for item in body):
        builder.policies = await policy_names(ctx)
    command = c.Batch(await VALIDATION.run(builder.changes, enumerate(body)))
    if ctx.access is not None:
        await authorize_command(ctx, request, command)
    await require_within_limits(ctx, *(change.command for change in command.changes))
    await validate_protocols(ctx, *(change.command for change in command.changes))
    return command


def _require_few(changes: int) -> None:
    if changes > CHANGES_MAX:
        raise HttpError(413, f"the batch has {changes:,} changes, and the maximum is {CHANGES_MAX:,}: split it")


class _ChangeBuilder:
    """Builds the commands for one request."""

    def __init__(self, ctx: Context, request: web.Request) -> None:
        self._ctx = ctx
        self._request = request
        self.policies: dict[str, str] = {}
        """Policy names by ID, including policies that this request creates. Needed for roles."""

    def changes(self, bodies: Iterable[tuple[int, ChangeBody]]) -> tuple[c.BatchChange, ...]:
        """Return the changes for these bodies, each given with its position in the request."""
        return tuple(self._change(number, body) for number, body in bodies)

    def _change(self, number: int, body: ChangeBody) -> c.BatchChange:
        """Return one change. Raises HttpError, naming the invalid change."""
        rows = (body.intention, body.config_entry, body.policy, body.role, body.kv, body.entry_jwt)
        if sum(row is not None for row in rows) != 1:
            raise BadRequest(
                f"change {number} must have exactly one of Intention, ConfigEntry, Policy, Role, KV, EntryJWT"
            )
        if body.verb not in (SET, DELETE):
            raise BadRequest(f"change {number}: Verb must be {SET} or {DELETE}, not {body.verb[:40]!r}")
        try:
            return c.BatchChange(self._command(number, body), body.index)
        except HttpError as error:
            raise HttpError(error.status, f"change {number}: {error.text}") from error

    def _command(self, number: int, body: ChangeBody) -> Any:
        deleted = body.verb == DELETE
        if body.intention is not None:
            return self._intention(number, body.intention, deleted=deleted)
        if body.config_entry is not None:
            return _entry(body.config_entry, deleted=deleted)
        if body.entry_jwt is not None:
            return _entry_jwt(body.entry_jwt, deleted=deleted)
        if body.kv is not None:
            return _key(self._ctx, body.kv, deleted=deleted)
        if self._ctx.access is None:
            raise HttpError(401, DISABLED)
        if body.policy is not None:
            return self._policy(number, body.policy, deleted=deleted)
        assert body.role is not None
        return self._role(number, body.role, deleted=deleted)

    def _id(self, provided: str, number: int, what: str, *, deleted: bool) -> str:
        """Return the row's ID, generating one for a new row."""
        if not provided and not deleted:
            return new_id(self._request, f"{what} {number}")
        return uuid_of(provided, f"{what} ID")

    def _intention(self, number: int, body: IntentionBody, *, deleted: bool) -> Any:
        id = self._id(body.id, number, "Intention", deleted=deleted)
        if deleted:
            return c.DeleteIntention(id=id)
        return c.UpsertIntention(prepare_intention(body.intention(clear_omitted=True), id=id), resolve=False)

    def _policy(self, number: int, body: PolicyBody, *, deleted: bool) -> Any:
        id = self._id(body.id, number, "Policy", deleted=deleted)
        if deleted:
            self.policies.pop(id, None)
            return c.DeletePolicy(id)
        row = policy_from_body(id, body)
        self.policies[id] = body.name
        return c.UpsertPolicy(row)

    def _role(self, number: int, body: RoleBody, *, deleted: bool) -> Any:
        id = self._id(body.id, number, "Role", deleted=deleted)
        if deleted:
            return c.DeleteRole(id)
        return c.UpsertRole(role_from_body(id, body, self.policies))


def _entry(body: dict[str, Any], *, deleted: bool) -> Any:
    if not deleted:
        return c.SetConfigEntry(*checked_entry(body))
    fields = {key.lower(): value for key, value in body.items()}
    if fields.keys() != {"kind", "name"} or not all(isinstance(value, str) for value in fields.values()):
        raise BadRequest("to delete a ConfigEntry, specify only Kind and Name, both as strings")
    return c.DeleteConfigEntry(fields["kind"], fields["name"])


def _entry_jwt(body: EntryJwtBody, *, deleted: bool) -> c.SetEntryJwt:
    if not body.name:
        raise BadRequest("EntryJWT has no Name")
    for at, text in input_problems_of(body.jwt, "EntryJWT.JWT"):
        raise BadRequest(f"{at}: {text}")
    return c.SetEntryJwt(body.name, None if deleted else body.jwt, body.meta)


def _key(ctx: Context, body: KeyBody, *, deleted: bool) -> Any:
    if not body.key:
        raise BadRequest("KV has no Key")
    check_writable(body.key)
    if deleted:
        return c.KVDelete(body.key)
    return c.KVSet(body.key, decoded_value(ctx, body.key, body.value), body.flags)
