"""Reading objects that change between pages."""

import pytest

from node.errors import Busy
from node.multicluster.replication.fetch import Update, fetch
from node.multicluster.replication.messages import ChangesRequest, Page
from raftstate.model.rows.replication import ObjectChange, Primary


def page(index: int, *, more: bool = False, digests: tuple[int, ...] = (), **rows: bytes) -> Page:
    changes = tuple(ObjectChange(("t", key), row) for key, row in rows.items())
    return Page(Primary("dc1"), "one", index, changes, more, digests=digests)


async def own_digests() -> tuple[int, ...]:
    return 1, 2, 3


async def read(*pages: Page, since: int = 0) -> tuple[Update, list[ChangesRequest]]:
    requests: list[ChangesRequest] = []

    async def get_page(request: ChangesRequest) -> Page:
        requests.append(request)
        return pages[len(requests) - 1]

    update = await fetch(get_page, ChangesRequest(True, since=since), lambda change: change.row or None, own_digests)
    return update, requests


async def test_the_buckets_that_differ_are_read_with_the_changes_between_their_pages() -> None:
    update, requests = await read(
        page(5, digests=(1, 9, 3)),
        page(6, more=True, a=b"1", b=b"1"),
        page(7, c=b"2"),
        page(8, a=b"", c=b"3"),
        since=2,
    )
    assert [(item.buckets, item.after) for item in requests[1:3]] == [({1}, ()), ({1}, ("t", "b"))]
    assert (requests[3].since, requests[3].buckets) == (5, set())
    assert (update.index, update.buckets) == (8, {1})
    assert update.objects == {("t", "a"): None, ("t", "b"): b"1", ("t", "c"): b"3"}


async def test_changes_during_a_comparison_that_finds_no_difference_are_included() -> None:
    update, _ = await read(page(5, digests=(1, 2, 3)), page(6, a=b""))
    assert (update.index, update.buckets, update.objects) == (6, set(), {("t", "a"): None})


@pytest.mark.parametrize("rest", [page(9, digests=(1, 2, 3)), page(0)])
async def test_a_listing_that_the_primary_cannot_continue_is_abandoned(rest: Page) -> None:
    with pytest.raises(Busy):
        await read(page(5, more=True, a=b"1"), rest, since=2)
