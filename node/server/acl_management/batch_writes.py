"""Batch writes from any node. The server authorizes them itself, because they may contain ACL changes.

See `node.server.acl_management.acl_writes` for the reason.
"""

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from node.backend.acl.commands import required_permissions
from node.backend.acl.permissions import denial_message, first_missing
from node.backend.acl.stored_rows import RunQuery, StoredRows
from node.backend.acl.tokens import TokenResolver, using_token
from node.backend.interface import Applied, Backend
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import Outcome, WriteBatch
from node.backend.protocol.rollbacks import ROLLBACKS_KEY
from node.backend.protocol.wire import encode
from node.errors import BadRequest, Refused
from node.server.acl_management.acl_writes import to_outcome, unwrap_outcome
from raftstate.model.rows.cluster_keys import NODE_CA_KEY
from raftstate.model.rows.kv import HISTORY_PURGE_KEY, INTERNAL_PREFIX, LINEAGE_KEY
from raftstate.state import commands as c

_ACL_CHANGES = (c.UpsertPolicy, c.DeletePolicy, c.UpsertRole, c.DeleteRole)
_decoder = msgspec.msgpack.Decoder(c.Batch)
_kv_decoder = msgspec.msgpack.Decoder(c.KVSet | c.KVCas | c.KVLock | c.KVUnlock | c.KVDelete | c.Txn | c.Batch)
_INTERNAL_BYTES = INTERNAL_PREFIX.encode()
_RESERVED_KEYS = (NODE_CA_KEY, HISTORY_PURGE_KEY, LINEAGE_KEY, ROLLBACKS_KEY)
"""Any key of the ring could seal a forged CA, and a purge that cannot be opened discards the whole history.

The lineage decides which hosts follow the cluster, and the rollbacks which lifted denials a restore reports.
"""


def writes_reserved_key(encoded: bytes | msgspec.Raw) -> bool:
    """Whether a command names a KV key that only servers may write."""
    if _INTERNAL_BYTES not in bytes(encoded):
        return False
    try:
        command = _kv_decoder.decode(encoded)
    except ValueError, RecursionError:
        return False  # it is not a KV write
    parts = command.ops if isinstance(command, c.Txn) else [command]
    parts = [change.command for change in command.changes] if isinstance(command, c.Batch) else parts
    return any(getattr(part, "key", "") in _RESERVED_KEYS for part in parts)


def decode_batch(request: WriteBatch) -> c.Batch:
    """Return the batch to write. Raises BadRequest."""
    try:
        return _decoder.decode(request.command)
    except (ValueError, RecursionError) as error:
        raise BadRequest(f"{request.spec.name}: not a batch: {error}") from None


class BatchWrites:
    """Handles the ``batch.write`` RPC on a server. ``tokens`` is None if ACLs are disabled."""

    def __init__(
        self, apply: Callable[..., Awaitable[Applied]], tokens: TokenResolver | None, run_query: RunQuery
    ) -> None:
        self._apply = apply
        self._tokens = tokens
        self._stored = StoredRows(run_query)

    async def run(self, request: WriteBatch) -> Outcome:
        """Authorize and apply the batch. Raises Refused (403), BadRequest."""
        command = decode_batch(request)
        if writes_reserved_key(request.command):
            raise Refused("writing this internal key is for servers only", http_status=403)
        if self._tokens is not None:
            principal = await self._tokens.resolve(request.token)
            needed = (
                () if principal.authorizer.allows_everything else await required_permissions(command, self._stored)
            )
            if missing := first_missing(principal, needed):
                raise Refused(denial_message(principal, missing), http_status=403)
        elif any(isinstance(change.command, _ACL_CHANGES) for change in command.changes):
            raise Refused("policies and roles require ACLs, which are disabled in this cluster", http_status=401)
        with using_token(request.token):  # a secondary datacenter forwards it to the primary
            return to_outcome(await self._apply(command, request_id=request.request_id or None))


async def write_batch(backend: Backend, token: str, command: c.Batch, request_id: str | None = None) -> Any:
    """Write a batch from any node; return its value. Raises Refused."""
    return unwrap_outcome(await call_operator(backend, WriteBatch(token, encode(command), request_id or "")))
