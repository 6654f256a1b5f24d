"""Reading objects that change between pages."""

from __future__ import annotations

import pytest

from node.errors import Busy
from node.replication.fetch import Update, fetch
from node.replication.messages import ChangesRequest, Page
from raftstate.model.replication import ObjectChange, Primary


def page(index: int, *, full: bool, more: bool, **rows: bytes) -> Page:
    changes = tuple(ObjectChange(("t", key), row) for key, row in rows.items())
    return Page(Primary("dc1"), "one", index, full, changes, more)


async def read(*pages: Page, since: int = 0) -> tuple[Update, list[ChangesRequest]]:
    requests: list[ChangesRequest] = []

    async def get_page(request: ChangesRequest) -> Page:
        requests.append(request)
        return pages[len(requests) - 1]

    return await fetch(get_page, ChangesRequest(True, since=since), lambda change: change.row or None), requests


async def test_changes_between_pages_are_included() -> None:
    update, requests = await read(
        page(5, full=True, more=True, a=b"1", b=b"1"),
        page(7, full=True, more=False, c=b"2"),
        page(8, full=False, more=False, a=b"", c=b"3"),
        since=2,
    )
    assert [(item.since, item.after) for item in requests] == [(2, ()), (0, ("t", "b")), (5, ())]
    assert (update.index, update.is_full) == (8, True)
    assert update.objects == {("t", "a"): None, ("t", "b"): b"1", ("t", "c"): b"3"}


async def test_changes_are_not_mixed_with_the_rest_of_a_full_listing() -> None:
    with pytest.raises(Busy):
        await read(page(5, full=False, more=True, a=b"1"), page(9, full=True, more=False, b=b"1"), since=2)
