"""Large results as *pages*: runs of about a hundred rows, which are the unit of work, transfer and caching.

Whether a page ends at a row depends on that row's content. So a change to a result changes only the pages around it,
and every server cuts the same rows into the same pages.

Suppose that an agent has read 2,000 instances, and one of them changes. The result is cut into about 20 pages of
about a hundred rows. With its next read, the agent sends a digest of each page that it has. The server sends back
only the page that differs.

The server remembers nothing about the agent, so this also works after a failover.
"""

import asyncio
import hashlib
import zlib
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

from node.backend.fairness.scheduler import BATCH_ROWS, batches, pause
from raftstate.model.wire import to_msgpack
from raftstate.state.result import Scan

PAGE_ROWS_MEAN = 128
PAGE_ROWS_MAX = 256
PAGE_BYTES_MAX = 128 * 1024
"""A page ends with the row that exceeds this."""
RENDITIONS_MAX = 4
PAGES_PER_STEP = 128
SKIPPED_PAGES_MAX = 16
"""Between two pauses. The first search of a page sorts it."""


class Page:
    """Consecutive rows. Many results may share a page, so its rows must not be changed."""

    def __init__(self, rows: Sequence[Any], size: int = 0) -> None:
        self.rows = rows
        self.size = size
        """About how many bytes the rows have as MessagePack."""
        self.renditions: dict[Hashable, bytes] = {}

    @cached_property
    def digest(self) -> bytes:
        """Identifies the rows."""
        return hashlib.sha256(to_msgpack(self.rows)).digest()[:16]

    @cached_property
    def first_checksum(self) -> int:
        """Finds the page again in the next version of its result."""
        return zlib.crc32(to_msgpack(self.rows[0]))

    @cached_property
    def orders(self) -> dict[Hashable, Any]:
        """Its rows in other orders; see `node.backend.acl.candidates`."""
        return {}

    def rendition(self, name: Hashable, render: Callable[[Page], bytes]) -> bytes:
        """Return ``render(page)``, which is cached under a name."""
        if name not in self.renditions:
            self.renditions[name] = render(self)
            if len(self.renditions) > RENDITIONS_MAX:
                del self.renditions[next(iter(self.renditions))]
        return self.renditions[name]


Candidates = Callable[[Page], Sequence[Any]]
"""Returns those rows of a page that are worth checking, in their order."""


class PagedRows(list[Any]):
    """A large result: an ordinary list that also knows its pages. Its readers share it, and must not change it."""

    def __init__(self) -> None:
        super().__init__()
        self.pages: list[Page] = []
        self.size = 0
        self.identity = object()
        """Refers to this version without keeping its rows in memory."""
        self.inputs: Sequence[Any] | None = None
        """Those of the `Scan` that it was read from."""

    def __del__(self) -> None:
        if len(self.pages) > PAGES_PER_STEP:
            _release(list(self.pages))


def _release(pages: list[Page]) -> None:
    """Drop pages over several loop iterations, because freeing a million rows at once would stall it."""
    del pages[-PAGES_PER_STEP:]
    if pages:
        with suppress(RuntimeError):  # the loop has ended
            asyncio.get_running_loop().call_soon(_release, pages)


async def join_pages(pages: list[Page], previous: PagedRows | None = None) -> PagedRows:
    """Return the rows of these pages, which may be the ``previous`` ones."""
    if previous is not None and previous.pages == pages:
        return previous
    rows = PagedRows()
    rows.pages = pages
    async for batch in batches(pages):
        for page in batch:
            rows.extend(page.rows)
            rows.size += page.size
    return rows


async def paginate(rows: list[Any] | Scan, previous: PagedRows | None = None) -> PagedRows:
    """Cut rows into pages. The pages of the ``previous`` version are reused where their rows are unchanged."""
    inputs = rows.inputs if isinstance(rows, Scan) else None
    if previous is not None and inputs is not None and await _are_equal(inputs, previous.inputs):
        return previous
    known: dict[int, Page] = {}
    old_pages = previous.pages if previous else []
    async for batch in batches(old_pages):
        known.update((page.first_checksum, page) for page in batch)
    pages = []
    pending: list[Any] = []

    async def cut(lookahead: int) -> None:
        start = 0
        while len(pending) - start > lookahead:
            page = known.get(zlib.crc32(to_msgpack(pending[start])))
            if page is None or not _is_unchanged(page, pending, start, was_last=page is old_pages[-1]):
                page = _cut_page(pending, start)
            pages.append(page)
            start += len(page.rows)
            await pause()
        del pending[:start]

    for batch in rows.batches() if isinstance(rows, Scan) else (rows,):
        pending += batch
        await cut(PAGE_ROWS_MAX)
        await pause()
    await cut(0)
    joined = await join_pages(pages, previous)
    joined.inputs = inputs
    return joined


async def _are_equal(inputs: Sequence[Any], others: Sequence[Any] | None) -> bool:
    """Most items are the same objects, unless a restore has replaced them all."""
    if others is None or len(inputs) != len(others):
        return False
    for item, other in zip(inputs, others, strict=True):
        if item is not other:
            if item != other:
                return False
            await pause()
    return True


def _is_unchanged(page: Page, rows: list[Any], start: int, *, was_last: bool) -> bool:
    end = start + len(page.rows)
    return rows[start:end] == page.rows and (end == len(rows) or not was_last)


def _cut_page(rows: list[Any], start: int) -> Page:
    end = start
    size = 0
    for encoded in map(to_msgpack, rows[start : start + PAGE_ROWS_MAX]):
        end += 1
        size += len(encoded)
        if size > PAGE_BYTES_MAX or zlib.crc32(encoded) % PAGE_ROWS_MEAN == 0:
            break
    return Page(rows[start:end], size)


def pages_of(rows: Sequence[Any]) -> list[Page]:
    """Return the pages of a large result, or temporary ones for any other list."""
    if isinstance(rows, PagedRows):
        return rows.pages
    return [Page(rows[start : start + BATCH_ROWS]) for start in range(0, len(rows), BATCH_ROWS)]


async def select(rows: Sequence[Any], keep: Callable[[Any], bool], candidates: Candidates | None = None) -> list[Any]:
    """Return the rows that ``keep`` accepts, among the ``candidates``. A page that loses no row is reused."""
    if not isinstance(rows, PagedRows):
        if len(rows) <= BATCH_ROWS:
            return list(filter(keep, rows))
        return [row async for batch in batches(rows) for row in batch if keep(row)]
    pages = []
    for number, page in enumerate(rows.pages):
        found = page.rows if candidates is None else candidates(page)
        if not found and number % SKIPPED_PAGES_MAX:
            continue
        kept = list(filter(keep, found))
        if len(kept) == len(page.rows):
            pages.append(page)
        elif kept:
            pages.append(Page(kept, page.size * len(kept) // len(page.rows)))
        await pause()
    return await join_pages(pages, rows)
