"""Sends a large result from a server to an agent: the pages that the agent lacks, and the digests of all."""

from collections.abc import AsyncGenerator, Collection
from contextlib import aclosing
from typing import Any, cast

from node.backend.fairness.pages import PAGE_BYTES_MAX, Page, PagedRows, join_pages
from node.backend.fairness.scheduler import pause
from node.backend.protocol import wire
from node.backend.protocol.wire import PagesItem, PagesRequest, QueryRequest, decode, encode
from node.backend.rpc.client import ClientConnection
from node.backend.state_reads.large_results import Version
from node.backend.state_reads.replies import decoder_for
from node.errors import Unreachable
from raftstate.model.wire import to_msgpack

PAGES_PER_ITEM_MAX = 1024


async def encode_pages(version: Version, known: Collection[bytes]) -> AsyncGenerator[bytes]:
    """Yield the items of the stream; at least one."""
    pages: list[tuple[bytes, bytes]] = []
    size = 0
    for page in version.rows.pages:
        if size >= PAGE_BYTES_MAX // 2 or len(pages) >= PAGES_PER_ITEM_MAX:
            yield _item(version, pages)
            pages = []
            size = 0
        rows = b"" if page.digest in known else to_msgpack(page.rows)
        pages.append((page.digest, rows))
        size += len(rows)
        await pause()
    yield _item(version, pages)


def _item(version: Version, pages: list[tuple[bytes, bytes]]) -> bytes:
    return encode(PagesItem(version.index, version.applied_index, version.filtered, pages))


async def fetch_pages(
    connection: ClientConnection, query: QueryRequest, scope: bytes, previous: PagedRows | None
) -> Version:
    """Return a query's current rows. Raises the errors of `ClientConnection.stream`."""
    known = {page.digest: page for page in previous.pages} if previous else {}
    request = encode(PagesRequest(query, scope, list(known)))
    pages = []
    item = None
    stream = connection.stream(wire.QUERY_PAGES, request, resumable=True, windowed=True)
    async with aclosing(cast(Any, stream)):
        async for body in stream:
            item = decode(body, PagesItem)
            pages += [known.get(digest) or _decode_page(query.name, digest, rows) for digest, rows in item.pages]
            await pause()
    if item is None:
        raise Unreachable(f"{connection.peer.node} ended the result of {query.name} before its first page")
    return Version(await join_pages(pages, previous), item.index, item.applied_index, item.filtered)


def _decode_page(query: str, digest: bytes, rows: bytes) -> Page:
    page = Page(decoder_for(query).decode(rows), len(rows))
    page.digest = digest
    return page
