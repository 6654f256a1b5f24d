"""The primary's side of replication: serves global objects, and applies the writes that secondaries forward."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from node.backend.acl.commands import required_permissions
from node.backend.acl.permissions import Permission, denial_message, first_missing
from node.backend.acl.stored_rows import StoredRows
from node.backend.acl.tokens import TokenResolver, hash_secret
from node.backend.protocol.callers import ActingFor, from_datacenter
from node.backend.protocol.wire import decode, encode
from node.errors import NoLeader, Refused
from node.multicluster.replication import diff, global_writes
from node.multicluster.replication.local import LocalDatacenter
from node.multicluster.replication.messages import ChangesRequest, Page, WriteReply, WriteRequest
from node.multicluster.replication.sealing import Sealing
from raftstate.acl import WRITE
from raftstate.model.reason_codes import TOKEN_NOT_FOUND
from raftstate.model.rows.replication import ObjectChange, ObjectKey
from raftstate.state import commands as c
from raftstate.state import global_objects
from raftstate.state.replication import STATE
from raftstate.state.request_ids import digest_of_request, with_digest

PAGE_BYTES_MAX = 1024 * 1024
WAIT_S_MAX = 10.0


class Source:
    """Handles the calls of secondaries, on any server. ``tokens`` is None if ACLs are disabled."""

    def __init__(
        self,
        local: LocalDatacenter,
        sealing: Sealing,
        tokens: TokenResolver | None,
        check_write: Callable[[c.Command], Awaitable[None]],
    ) -> None:
        """``check_write`` raises NodeError for a forwarded write that this datacenter refuses."""
        self._check_write = check_write
        self._local = local
        self._sealing = sealing
        self._tokens = tokens

    async def require_trusted(self, caller: str, token: str) -> None:
        """Reject a datacenter that is linked, but that this one has not agreed to share its tokens with."""
        if self._tokens is None or self._local.is_replication_enabled:
            return
        name = self._local.name
        cause = ", whose replication token lacks acl:write" if token else ""
        try:
            if token and (await self._tokens.resolve(token)).authorizer.allows("acl", "", WRITE):
                return
        except Refused:
            cause = f", whose replication token does not exist in {name}"
        raise Refused(
            f'{name} does not share its ACLs with {caller}{cause}: set primary_datacenter = "{name}" on the servers '
            f"of {name}, or give the servers of {caller} a replication token that has acl:write in {name}",
            http_status=403,
        )

    async def changes(self, caller: str, body: bytes) -> bytes:
        """Return a page of global objects, after waiting for a change if there is none."""
        request = decode(body, ChangesRequest)
        local = self._local
        arrived_at = time.monotonic()
        if request.acl_enabled != local.acl_enabled:
            enabled, disabled = (caller, local.name) if request.acl_enabled else (local.name, caller)
            raise Refused(f"ACLs are enabled in {enabled} but not in {disabled}: enable them in both, or in neither")
        await self.require_trusted(caller, request.token)
        await local.catch_up()
        if not local.cluster_id:
            raise NoLeader(f"{local.name} has no cluster ID yet")
        if self._changed_keys(request) == set() and not local.state.is_secondary:
            watch_keys = (*global_objects.WATCH_KEYS, STATE)
            await local.backend.replica.watches.changed(watch_keys, min(request.wait_s, WAIT_S_MAX))
            await asyncio.sleep(0)  # include the other commands that were committed together with this one
        state = local.state
        is_handover = state.primary.datacenter == caller and state.primary.epoch > request.epoch
        if state.is_secondary and not is_handover:
            return encode(Page(state.primary, local.cluster_id, 0))
        if (keys := self._requested_keys(request)) is None:
            page = Page(state.primary, local.cluster_id, local.store.index)
            return encode(replace(page, digests=await diff.digests(local.store, self._sealing.unseal)))
        return encode(self._page(sorted(key for key in keys if key > request.after), time.monotonic() - arrived_at))

    def _changed_keys(self, request: ChangesRequest) -> set[ObjectKey] | None:
        store = self._local.store
        is_known = request.since > 0 and request.cluster == self._local.cluster_id and not request.buckets
        return store.global_changes.since(request.since, store.index) if is_known else None

    def _requested_keys(self, request: ChangesRequest) -> set[ObjectKey] | None:
        if not request.buckets:
            return self._changed_keys(request)
        keys = global_objects.global_keys(self._local.store)
        return {key for key in keys if key > request.after and diff.bucket_of(key) in request.buckets}

    def _page(self, keys: list[ObjectKey], waited_s: float) -> Page:
        local = self._local
        store = self._local.store
        changes: list[ObjectChange] = []
        size = 0
        for key in keys:
            changes.append(diff.as_change(key, self._sealing.unseal(global_objects.global_row(store, key))))
            if (size := size + diff.size_of(changes[-1])) >= PAGE_BYTES_MAX:
                break
        has_more = len(changes) < len(keys)
        return Page(local.state.primary, local.cluster_id, store.index, tuple(changes), has_more, waited_s)

    async def write(self, caller: str, body: bytes) -> bytes:
        """Authorize and apply a forwarded write."""
        request = decode(body, WriteRequest)
        local = self._local
        command = global_writes.decode_write(request.command)
        await local.catch_up()
        if local.state.is_secondary or request.cluster != local.cluster_id:
            cause = "is no longer the primary datacenter"
            if not local.state.is_secondary:
                cause = f"is a new or rebuilt primary datacenter, which {caller} has not replicated from yet"
            raise Refused(
                f"nothing was written, because {local.name} {cause}: run `lictor operator federation status` in "
                f"{caller}, resolve what it reports, and retry once it is replicating",
                http_status=503,
            )
        await self._authorize(command, request)
        if not global_writes.is_global_write(local.store, command):
            if isinstance(command, c.DeleteToken):
                return encode(WriteReply(False, None, 0))  # the caller cannot see this datacenter's local tokens
            raise Refused(f"{command.tag()} does not change a global object")
        await self._check_write(command)
        # The conditions of a retry are translated to other indexes, so it is identified by the original command.
        request_id = with_digest(request.request_id, digest_of_request(request.command))
        command = global_writes.with_own_indexes(local.store, self._sealing.seal(command), request.fingerprints)
        with ActingFor(from_datacenter(request.caller, caller, request.token)):
            outcome = await local.backend.apply(command, request_id=request_id)
        if (refusal := outcome.refusal) is not None:
            return encode(WriteReply(None, (refusal.code, refusal.message, refusal.http_status), 0))
        await local.backend.catch_up(outcome.index)
        return encode(WriteReply(outcome.value, None, min(outcome.index, local.store.global_changes.last_index)))

    async def _authorize(self, command: global_writes.GlobalWrite, request: WriteRequest) -> None:
        """Check the caller's token here: of a secondary's local tokens, only its servers' count in the primary."""
        secret = request.token
        name = self._local.name
        if isinstance(command, c.BootstrapACL):
            raise Refused(f"Permission denied: run the ACL bootstrap in {name}", http_status=403)
        if self._tokens is None or self._is_logout(command, secret):
            return
        if request.is_server_token and self._local.is_replication_enabled:
            return
        try:
            principal = await self._tokens.resolve(secret)
        except Refused as error:
            raise Refused(
                f"{error}: the primary datacenter {name} stores this object, so writing it requires a global token",
                reason="" if error.reason == TOKEN_NOT_FOUND else error.reason,  # it is valid in its own datacenter
                http_status=error.http_status,
            ) from None
        is_acl_write = isinstance(command, global_writes.AclWrite)
        stored = StoredRows(self._query)
        required = [Permission("acl", WRITE)] if is_acl_write else await required_permissions(command, stored)
        if missing := first_missing(principal, required):
            denial = denial_message(principal, missing)
            raise Refused(f"{denial} (checked in the primary datacenter {name})", http_status=403)

    def _is_logout(self, command: global_writes.GlobalWrite, secret: str) -> bool:
        row = self._local.store.tokens.by_secret_hash.get(hash_secret(secret))
        return row is not None and bool(row.auth_method) and command == c.DeleteToken(row.accessor_id)

    async def _query(self, query: str, params: dict[str, Any]) -> Any:
        return msgspec.to_builtins(self._local.backend.reads.query(query, params).value, builtin_types=(bytes,))
