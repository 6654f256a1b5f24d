"""``/v1/snapshot``: streams snapshots of the cluster state, for backup and restore."""

import asyncio
import logging
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated
from urllib.parse import quote

import msgspec
from aiohttp import web

from node.api.http.requests.context import ACL_WRITE, CONTEXT, Context, Routes
from node.api.http.requests.errors import BadRequest, HttpError
from node.api.http.requests.permit import PERMISSIONS, PRINCIPAL, request_token, require_permissions
from node.api.http.responses.respond import empty, json_response, query_headers
from node.api.http.server.error_responses import node_error, plain_text
from node.api.http.writes.writing import body_as, body_timeout
from node.backend.acl.token_versions import TokenLookups
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.key_rpcs import GetProtection, ProtectionStatus, RecordBackup, RecordFailedUpload
from node.backend.rpc.transfer import Outgoing
from node.errors import NodeError, Stopped, TimedOut, UnknownOutcome, Unreachable
from raftstate.errors import SnapshotDamaged
from raftstate.model.reason_codes import ORIGINAL_HEADER, OUTCOME_HEADER
from raftstate.model.values.transfer_limit import TRANSFER_LIMIT_S
from raftstate.model.wire import Wire
lazy from raftstate.storage.archive import ArchiveWriter, SnapshotReader

log = logging.getLogger("lictor.http")

routes = Routes("snapshot", read=ACL_WRITE, write=ACL_WRITE)
SPOOL_BYTES = 4 * 1024 * 1024
"""A snapshot up to this size is kept in memory until it is sent, a larger one in an unnamed temporary file."""
_INTERRUPTIONS = (Unreachable, TimedOut, Stopped)
"""The errors that end a transfer without a result from the leader."""


@routes.add("GET", "/v1/snapshot", response=bytes, streams=True)
async def save(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Save a snapshot in Consul's archive format. With ``?stale``, any server takes it, even without a quorum."""
    stale = "stale" in request.query and "consistent" not in request.query
    with tempfile.SpooledTemporaryFile(SPOOL_BYTES) as spool:
        archive = ArchiveWriter(spool)
        try:
            if not stale:
                await _authorize_at_leader(ctx, request)
            async with _time_limit():
                async for data_chunk in ctx.unfiltered.snapshot_save(stale=stale):
                    if request.transport is None or request.transport.is_closing():
                        raise BadRequest("the client disconnected before the snapshot was ready")
                    archive.add(data_chunk)
        except _INTERRUPTIONS as error:
            raise type(error)(f"the snapshot transfer from datacenter {ctx.datacenter} failed: {error}") from None
        except OSError as error:
            raise HttpError(
                500,
                f"cannot buffer the snapshot in {tempfile.gettempdir()}: {error.strerror}; free up space there",
            ) from error
        headers = query_headers(archive.index, True, 0, "default")
        if stale:
            contact = ctx.unfiltered.contact()
            headers = query_headers(archive.index, contact.known_leader, contact.last_contact_ms, "stale")
        response = web.StreamResponse(headers={"Content-Type": "application/x-gzip", **headers})
        try:
            await response.prepare(request)
            for data in archive.packed():
                await response.write(data)
                await asyncio.sleep(0)  # writes to a fast client never yield, and Raft must send heartbeats
            await response.write_eof()
        except ConnectionError:
            log.info("GET /v1/snapshot: the client disconnected during the download")
    return response


@routes.add("PUT", "/v1/snapshot", body=bytes, streams=True)
async def restore(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Restore the cluster state from a snapshot. ``?foreign=true`` allows another cluster's snapshot."""
    foreign = request.query.get("foreign")
    if foreign not in (None, "", "true", "false"):
        raise BadRequest(f"foreign must be true or false, not {foreign!r}")
    chunks = Outgoing(_unpacked(request))
    try:
        await _authorize_at_leader(ctx, request)
        async with _time_limit():
            original = await ctx.unfiltered.snapshot_restore(chunks, foreign=foreign in ("", "true"))
    except NodeError as error:
        return _restore_error(error, ctx.datacenter, is_sent=chunks.has_ended)
    return empty({ORIGINAL_HEADER: quote(original)} if original else None)


async def _authorize_at_leader(ctx: Context, request: web.Request) -> None:
    """Check the leader's version of the token beforehand, because a transfer cannot start again. Raises Refused."""
    if ctx.access is not None:
        with TokenLookups(at_leader=True):
            request[PRINCIPAL] = await ctx.access.principal(request_token(request))
        require_permissions(request, *request[PERMISSIONS])


class BackupBody(Wire, frozen=True):
    """``PUT /v1/snapshot/status``."""

    interval_seconds: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    """When the next backup is due; 0 if that is unknown."""
    encrypted: bool = False
    removed: Annotated[int, msgspec.Meta(ge=0, le=10**9)] = 0
    foreign: Annotated[int, msgspec.Meta(ge=0, le=10**9)] = 0
    """How many old backups were deleted, and how many stay because they may be another cluster's."""


@routes.add("GET", "/v1/snapshot/status", response=ProtectionStatus)
async def status(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The last backup, and the public key to which backups are encrypted (Lictor extension)."""
    return json_response(await call_operator(ctx.unfiltered, GetProtection()))


@routes.add("PUT", "/v1/snapshot/status", body=BackupBody)
async def record(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Record a successful backup, for `lictor status` and the metrics (Lictor extension)."""
    body = await body_as(ctx, request, BackupBody)
    backup = RecordBackup(body.interval_seconds, body.encrypted, ctx.agent.options.node, body.removed, body.foreign)
    await call_operator(ctx.unfiltered, backup)
    return empty()


@routes.add("PUT", "/v1/snapshot/failure")
async def record_failure(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Record that a backup's upload has failed, for `lictor status` (Lictor extension)."""
    await call_operator(ctx.unfiltered, RecordFailedUpload(ctx.agent.options.node))
    return empty()


def _restore_error(error: NodeError, datacenter: str, *, is_sent: bool) -> web.Response:
    """Return the response to a failed restore, with its outcome. ``is_sent``: whether all of it was passed on."""
    is_inconclusive = isinstance(error, (UnknownOutcome, *_INTERRUPTIONS)) or type(error) is NodeError
    if is_sent and is_inconclusive:
        text = f"the outcome of the restore in datacenter {datacenter} is unknown: {error}"
        return plain_text(500, text, {OUTCOME_HEADER: "unknown"}, reason=UnknownOutcome.reason)
    if isinstance(error, _INTERRUPTIONS):
        error = type(error)(f"the snapshot transfer to datacenter {datacenter} failed: {error}")
    response = node_error(error)
    response.headers[OUTCOME_HEADER] = "not-applied"
    return response


@asynccontextmanager
async def _time_limit() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(TRANSFER_LIMIT_S):
            yield
    except TimeoutError:
        raise TimedOut(
            f"it exceeded the limit of {TRANSFER_LIMIT_S / 60:g} minutes; use an agent with a faster connection to "
            "that datacenter's servers"
        ) from None


async def _unpacked(request: web.Request) -> AsyncIterator[bytes]:
    reader = SnapshotReader("the body", advice="nothing was changed")
    try:
        while chunk := await _chunk(request):
            for data_chunk in reader.feed(chunk):
                yield data_chunk
        reader.finish()
    except SnapshotDamaged as error:
        raise BadRequest(str(error)) from error


async def _chunk(request: web.Request) -> bytes:
    """Return the next chunk of the body, or empty bytes at its end. Raises 408 on a timeout."""
    try:
        return await asyncio.wait_for(request.content.read(256 * 1024), request.app[CONTEXT].options.body_timeout_s)
    except TimeoutError:
        raise body_timeout() from None
    except (ConnectionError, asyncio.CancelledError) as error:
        # A disconnection also cancels the handler, and the cancellation arrives first.
        if isinstance(error, asyncio.CancelledError) and request.transport is not None:
            raise
        raise BadRequest("the client disconnected during the upload; the restore was not applied") from None
