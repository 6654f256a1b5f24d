"""``/v1/snapshot``: streams snapshots of the cluster state, for backup and restore."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator

from aiohttp import web

from node.http.context import ACL_WRITE, CONTEXT, Context, Routes
from node.http.errors import BadRequest, HttpError
from node.http.respond import empty, query_headers
from node.http.writing import body_timeout
from raftstate.errors import SnapshotDamaged

routes = Routes("snapshot", read=ACL_WRITE, write=ACL_WRITE)
SPOOL_BYTES = 4 * 1024 * 1024
"""A snapshot up to this size is kept in memory until it is sent, a larger one in an unnamed temporary file."""


@routes.add("GET", "/v1/snapshot", response=bytes, streams=True)
async def save(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Save a snapshot in Consul's archive format."""
    from raftstate.storage.archive import ArchiveWriter  # imports tarfile, which few agents need

    with tempfile.SpooledTemporaryFile(SPOOL_BYTES) as spool:
        archive = ArchiveWriter(spool)
        try:
            async for data_chunk in ctx.unfiltered.snapshot_save():
                archive.add(data_chunk)
        except OSError as error:
            raise HttpError(
                500,
                f"cannot buffer the snapshot in {tempfile.gettempdir()}: {error.strerror}; free up space there",
            ) from error
        response = web.StreamResponse(
            headers={"Content-Type": "application/x-gzip", **query_headers(archive.index, True, 0, "default")}
        )
        await response.prepare(request)
        for data in archive.packed():
            await response.write(data)
            await asyncio.sleep(0)  # writes to a fast client never yield, and Raft must send heartbeats
        await response.write_eof()
    return response


@routes.add("PUT", "/v1/snapshot", body=bytes, streams=True)
async def restore(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Restore the cluster state from a snapshot. ``?foreign=true`` allows another cluster's snapshot."""
    foreign = request.query.get("foreign")
    if foreign not in (None, "", "true", "false"):
        raise BadRequest(f"foreign must be true or false, not {foreign!r}")
    await ctx.unfiltered.snapshot_restore(_unpacked(request), foreign=foreign in ("", "true"))
    return empty()


async def _unpacked(request: web.Request) -> AsyncIterator[bytes]:
    from raftstate.storage.archive import SnapshotReader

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
