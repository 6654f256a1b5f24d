"""ACL writes and reads of token secrets, for which the server itself checks the caller's token.

An agent's certificate is not enough: one compromised host could then create a token with full access. So the caller's
secret is sent with the command over RPC, and the server checks it again. The secret of a new token is sent too,
because only servers can encrypt it.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from node.backend.acl.commands import required_permissions
from node.backend.acl.permissions import denial_message, first_missing
from node.backend.acl.stored_rows import RunQuery, StoredRows
from node.backend.acl.tokens import TokenResolver, hash_secret, using_token
from node.backend.interface import Applied, Backend
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import OpenSecrets, Outcome, WriteAcl
from node.backend.protocol.wire import encode
from node.backend.state_reads.read_ahead import ReadAhead, current_read_ahead
from node.errors import BadRequest, Refused
from node.host.text_files import NotText, read_text
from node.server.backend.token_secrets import TokenSecrets
from raftstate.acl import WRITE
from raftstate.model.rows.auth_method import GLOBAL
from raftstate.model.rows.cluster_keys import auth_method_secret_name, query_secret_name
from raftstate.state import commands as c
from raftstate.state.request_ids import digest_of_request, with_digest

log = logging.getLogger("lictor.acl")

RESET_FILE = "acl-bootstrap-reset"
"""Consul's reset file, in a server's data directory. The index in it allows one more ACL bootstrap."""

AclCommand = (
    c.UpsertToken | c.DeleteToken | c.BootstrapACL | c.UpsertPolicy | c.DeletePolicy | c.UpsertRole | c.DeleteRole
    | c.UpsertPreparedQuery | c.UpsertAuthMethod | c.DeleteAuthMethod | c.UpsertBindingRule | c.DeleteBindingRule
)  # fmt: skip
"""ACL commands, and prepared queries that have their own token."""
Validator = Callable[[c.UpsertAuthMethod | c.UpsertBindingRule], Awaitable[None]]
_decoder = msgspec.msgpack.Decoder(AclCommand)


def encode_write(token: str, command: AclCommand, request_id: str, secret: str = "", digest: str = "") -> WriteAcl:
    """Return the RPC request for a write. ``secret``: the secret of the token that the command writes."""
    return WriteAcl(token, encode(command), request_id, secret, digest)


def decode_write(request: WriteAcl, secrets: TokenSecrets) -> AclCommand:
    """Return the command to write. Raises BadRequest."""
    try:
        command: AclCommand = _decoder.decode(request.command)
    except (ValueError, RecursionError) as error:
        raise BadRequest(f"acl.write: not an ACL command: {error}") from None
    return _with_secret(command, request.secret, secrets) if request.secret else command


def _with_secret(command: AclCommand, secret: str, secrets: TokenSecrets) -> AclCommand:
    match command:
        case c.UpsertToken(token=row) | c.BootstrapACL(token=row) if hash_secret(secret) == row.secret_hash:
            return replace(command, token=replace(row, sealed_secret=secrets.seal(row.accessor_id, secret)))
        case c.UpsertPreparedQuery(query=query):
            sealed = secrets.seal(query_secret_name(query.id), secret)
            return replace(command, query=replace(query, token_hash=hash_secret(secret), sealed_token=sealed))
        case c.UpsertAuthMethod(method=method):
            sealed = secrets.seal(auth_method_secret_name(method.name), secret)
            return replace(command, method=replace(method, sealed_secret=sealed))
    raise BadRequest("acl.write: the secret does not match the token being written")


def to_outcome(applied: Applied) -> Outcome:
    """Convert a write's outcome to an RPC result."""
    refusal = applied.refusal
    refusal_fields = None if refusal is None else (refusal.code, refusal.message, refusal.http_status)
    return {"index": applied.index, "value": applied.value, "refusal": refusal_fields}


def unwrap_outcome(reply: Outcome) -> Any:
    """Return the value from a result of `to_outcome`. Raises Refused if the command was rejected."""
    if reply["refusal"] is not None:
        code, message, http_status = reply["refusal"]
        raise Refused(message, reason=code, http_status=http_status)
    return reply["value"]


class AclWrites:
    """A server's handlers for the ``acl.write`` and ``acl.secrets`` RPCs."""

    def __init__(
        self,
        apply: Callable[..., Awaitable[Applied]],
        tokens: TokenResolver,
        secrets: TokenSecrets,
        data_dir: Path,
        run_query: RunQuery,
        validate: Validator | None = None,
    ) -> None:
        """``run_query`` reads the leader's state. ``validate`` rejects unusable auth methods and binding rules."""
        self._apply = apply
        self._tokens = tokens
        self._secrets = secrets
        self._stored = StoredRows(run_query)
        self._reset_file = data_dir / RESET_FILE
        self._validate = validate

    async def run(self, request: WriteAcl) -> Outcome:
        """Authorize and apply the write. Raises Refused (403)."""
        token = request.token
        command = decode_write(request, self._secrets)
        ahead = ReadAhead()
        if isinstance(command, c.BootstrapACL):
            reset_index = await asyncio.to_thread(self._reset_index)
            command = c.BootstrapACL(command.token, reset_index)
        elif isinstance(command, c.UpsertPreparedQuery):
            principal = await self._tokens.resolve(token)
            if missing := first_missing(principal, await required_permissions(command, self._stored)):
                raise Refused(denial_message(principal, missing), http_status=403)
        elif await self._may_write(token):
            ahead = ReadAhead.with_write(request.wanted)  # it may read tokens too
        else:
            raise Refused("Permission denied: the token lacks permission 'acl:write'", http_status=403)
        if isinstance(command, c.UpsertAuthMethod | c.UpsertBindingRule) and self._validate is not None:
            await self._validate(command)
        with using_token(token):  # a secondary datacenter forwards it to the primary
            if isinstance(command, c.DeleteAuthMethod):
                await self._delete_tokens_in_primary(command.name)
            # A retry after a key rotation has another ciphertext, so the unsealed request identifies it.
            digest = request.digest or digest_of_request(request.command + request.secret.encode())
            with ahead:
                applied = await self._apply(command, request_id=with_digest(request.request_id, digest) or None)
        if isinstance(command, c.BootstrapACL) and applied.value is True:
            await asyncio.to_thread(self._reset_file.unlink, missing_ok=True)
        outcome = to_outcome(applied)
        if ahead.encoded:
            outcome["ahead"] = ahead.encoded
        return outcome

    async def _delete_tokens_in_primary(self, method_name: str) -> None:
        """In a former primary, delete an auth method's global tokens, which the new primary stores now."""
        state = await self._stored.query("replication.state", {})
        if state is not None and state["IsSecondary"]:
            method = await self._stored.query("acl.auth_method", {"name": method_name})
            if method is not None and method["TokenLocality"] == GLOBAL:
                (await self._apply(c.DeleteGlobalLoginTokens(method_name))).unwrap()

    async def secrets(self, request: OpenSecrets) -> dict[str, str]:
        """Decrypt secrets, by name, for a caller who may write tokens; other callers get none."""
        return self._secrets.open(request.sealed) if await self._may_write(request.token) else {}

    async def _may_write(self, token: str) -> bool:
        return (await self._tokens.resolve(token)).authorizer.allows("acl", "", WRITE)

    def _reset_index(self) -> int:
        try:
            text = read_text(self._reset_file).strip()
        except FileNotFoundError:
            return 0  # the usual case
        except OSError as error:
            raise Refused(f"{self._reset_file} cannot be read ({error.strerror}) by this server's user") from None
        except NotText as error:
            raise Refused(f"{self._reset_file}: {error}") from None
        if not (text.isascii() and text.isdigit()) or len(text) > 18:
            log.warning(
                "ignoring %s: it must contain the reset index from the bootstrap error message", self._reset_file
            )
            return 0
        return int(text)


async def open_secrets(backend: Backend, token: str, sealed: Mapping[str, bytes]) -> dict[str, str]:
    """Decrypt secrets by name, if the caller's ``token`` may write tokens. Any node can call this."""
    return await call_operator(backend, OpenSecrets(token, dict(sealed))) if sealed else {}


async def write_acl(
    backend: Backend,
    token: str,
    command: AclCommand,
    request_id: str | None = None,
    secret: str = "",
    digest: str = "",
) -> Any:
    """Write an ACL command from any node, and return its result. Raises Refused.

    See `WriteAcl` for ``secret`` and ``digest``.
    """
    request = encode_write(token, command, request_id or "", secret, digest)
    if (ahead := current_read_ahead()) is not None:
        request = replace(request, wanted=ahead.take_for_write())
    outcome = await call_operator(backend, request)
    if ahead is not None:
        ahead.store(outcome.get("ahead", b""))
    return unwrap_outcome(outcome)
