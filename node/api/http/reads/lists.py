"""Responses that are JSON lists. They are rendered page by page, and a long one only as fast as its client reads."""

import asyncio
import struct
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Hashable, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Any, override
from weakref import WeakValueDictionary

import msgspec
from aiohttp import HttpVersion11, web
from aiohttp.abc import AbstractStreamWriter

from node.api.http.reads.selectors import RowFilter, matching
from node.api.http.responses.respond import JSON_TYPE, json_response
from node.backend.fairness.pages import Page, PagedRows, pages_of
from node.backend.fairness.scheduler import BATCH_ROWS, Work, pause, scheduler
from node.backend.state_reads.large_results import BYTES_MAX
from raftstate.model.wire import to_json

BUFFERED_BYTES_MAX = 512 * 1024
"""A longer list is streamed."""
CHUNK_BYTES = 64 * 1024
STREAMS_MAX = 512
"""Each holds about two chunks, so this bounds their memory. Further responses wait."""
STREAMS_PER_CALLER_MAX = 128

Shape = Callable[[Sequence[Any]], Sequence[Any]]
"""Turns some rows of a result into the items of the response. It may omit rows."""

_GZIP_HEADER = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"
"""RFC 1952: deflate, without a name, a time or an operating system."""
_LAST_BLOCK = b"\x03\x00"


async def list_response(
    rows: Sequence[Any],
    shape: Shape,
    headers: dict[str, str],
    variant: Hashable = None,
    matches: RowFilter | None = None,
    *,
    is_uniform: bool = False,
) -> web.StreamResponse:
    """Return the response for a list. Responses with the same ``variant`` shape rows alike, and share that work.

    A stream renders its first pages again. ``is_uniform``: the first page is enough to tell whether one is needed.
    """
    if not isinstance(rows, PagedRows):
        if len(rows) <= BATCH_ROWS:
            return json_response(await matching(shape(rows), matches), headers=headers)
        variant = None
    response = StreamedList(pages_of(rows), shape, headers, variant, matches)
    parts = []
    size = 0
    for number, page in enumerate(response.pages, 1):
        if part := await response.items_of(page):
            parts.append(part)
            size += len(part)
        expected_size = size * len(response.pages) // number if is_uniform else size
        if expected_size > BUFFERED_BYTES_MAX:
            return response
        await pause()
    return json_response(b"[%b]" % b",".join(parts), headers=headers)


class StreamedList(web.StreamResponse):
    """A long list. Its body can be produced any number of times, for identical requests."""

    def __init__(
        self,
        pages: list[Page],
        shape: Shape,
        headers: dict[str, str],
        variant: Hashable,
        matches: RowFilter | None = None,
    ) -> None:
        super().__init__(headers={**headers, "Content-Type": JSON_TYPE})
        self.pages = pages
        self.envelope: object = []
        """The body without the items. They go into its only empty list."""
        self.is_pretty = False
        self._shape = shape
        self._matches = matches
        self._variant = variant if sum(page.size for page in pages) <= BYTES_MAX else None
        self._is_written = False
        work = scheduler().current
        assert work is not None, "handlers run as a Work"
        self._work = work

    @override
    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter | None:
        """Send the head. HTTP/1.0 has no chunks, so closing the connection ends the body."""
        if request.version < HttpVersion11:
            self.force_close()
        return await super().prepare(request)

    @override
    async def write_eof(self, data: bytes = b"") -> None:
        """Send the body, on a connection that aiohttp serves."""
        if not self._is_written:
            self._is_written = True
            async with aclosing(self.chunks()) as chunks:
                async for chunk in chunks:
                    await self.write(chunk)
        await super().write_eof(data)

    async def chunks(self) -> AsyncGenerator[bytes]:
        """Yield the body, taking turns with other requests."""
        async with _stream_slot(self._work), aclosing(self._chunks()) as chunks:
            async for chunk in self._work.stream(chunks):
                yield chunk

    async def _chunks(self) -> AsyncGenerator[bytes]:
        body = _Body(is_compressed="Content-Encoding" in self.headers)
        before, after = to_json(self.envelope).split(b"[]")
        body.add(before + b"[")
        separator = b""
        for page in self.pages:
            if items := await self.items_of(page):
                body.add(separator)
                body.add(items, self._deflated(page, items) if body.is_compressed else None)
                separator = b","
            if body.buffered >= CHUNK_BYTES:
                yield body.take()
            await pause()
        body.add((b"\n]%b\n" if self.is_pretty else b"]%b") % after)
        yield body.take() + body.trailer()

    async def items_of(self, page: Page) -> bytes:
        """Return a page as JSON, without the brackets."""
        if (cached := page.renditions.get((self._variant, self.is_pretty, "json"))) is not None:
            return cached
        items = await matching(self._shape(page.rows), self._matches)
        return self._cached(page, "json", lambda _: self._render(items))

    def _deflated(self, page: Page, items: bytes) -> bytes:
        return self._cached(page, "deflate", lambda _: _deflate(items))

    def _cached(self, page: Page, encoding: str, render: Callable[[Page], bytes]) -> bytes:
        if self._variant is None:
            return render(page)
        return page.rendition((self._variant, self.is_pretty, encoding), render)

    def _render(self, items: Sequence[Any]) -> bytes:
        text = to_json(items)
        return msgspec.json.format(text, indent=4)[1:-1].rstrip() if self.is_pretty else text[1:-1]


class _Body:
    """Collects the parts of a body. They are compressed separately, so that responses can share them."""

    def __init__(self, *, is_compressed: bool) -> None:
        self.is_compressed = is_compressed
        self.buffered = 0
        self._parts = [_GZIP_HEADER] if is_compressed else []
        self._checksum = 0
        self._size = 0

    def add(self, text: bytes, deflated: bytes | None = None) -> None:
        if self.is_compressed:
            self._checksum = zlib.crc32(text, self._checksum)
            self._size += len(text)
            text = deflated or _stored_block(text)
        self._parts.append(text)
        self.buffered += len(text)

    def take(self) -> bytes:
        chunk = b"".join(self._parts)
        self._parts.clear()
        self.buffered = 0
        return chunk

    def trailer(self) -> bytes:
        return _LAST_BLOCK + struct.pack("<II", self._checksum, self._size % 2**32) if self.is_compressed else b""


def _deflate(text: bytes) -> bytes:
    compressor = zlib.compressobj(1, wbits=-zlib.MAX_WBITS)
    return compressor.compress(text) + compressor.flush(zlib.Z_SYNC_FLUSH)


def _stored_block(text: bytes) -> bytes:
    """Return a few bytes as an uncompressed block (RFC 1951, section 3.2.4)."""
    return struct.pack("<BHH", 0, len(text), len(text) ^ 0xFFFF) + text


_SLOTS = WeakValueDictionary[Hashable, asyncio.Semaphore]()


@asynccontextmanager
async def _stream_slot(work: Work) -> AsyncIterator[None]:
    node = scheduler()
    caller = (node, work.party.node, work.party.accessor)
    async with (
        _SLOTS.setdefault(caller, asyncio.Semaphore(STREAMS_PER_CALLER_MAX)),
        _SLOTS.setdefault(node, asyncio.Semaphore(STREAMS_MAX)),
    ):
        yield
