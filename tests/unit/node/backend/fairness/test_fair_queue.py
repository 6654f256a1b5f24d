"""Flows share a queue by their cost, also when they come and go."""

from collections import Counter

import pytest

from node.backend.fairness.fair_queue import FairQueue, Path

BUSY = ("n1", "t1")
OTHERS = [pytest.param(("n2", "t1"), id="another node"), pytest.param(("n1", "t2"), id="another token")]


def fill(queue: FairQueue[Path], path: Path, items: int) -> None:
    for _ in range(items):
        queue.push(path, 0, path)


def serve(queue: FairQueue[Path], items: int, costs: dict[Path, float] | None = None) -> Counter[Path]:
    served = Counter[Path]()
    for _ in range(items):
        path = queue.pop()
        queue.charge(path, (costs or {}).get(path, 1))
        served[path] += 1
    return served


@pytest.mark.parametrize("other", OTHERS)
def test_a_flow_with_costly_items_gets_fewer_turns(other: Path) -> None:
    queue = FairQueue[Path]()
    fill(queue, BUSY, 100)
    fill(queue, other, 100)
    assert serve(queue, 50, {BUSY: 4}) == {BUSY: 10, other: 40}


@pytest.mark.parametrize("earlier_items", [0, 3])
@pytest.mark.parametrize("other", OTHERS)
def test_a_flow_that_is_new_or_was_idle_has_not_saved_up(other: Path, earlier_items: int) -> None:
    queue = FairQueue[Path]()
    fill(queue, BUSY, 200)
    fill(queue, other, earlier_items)
    serve(queue, 100)
    fill(queue, other, 100)
    assert 9 <= serve(queue, 20)[other] <= 11


@pytest.mark.parametrize("other", OTHERS)
def test_a_flow_does_not_escape_its_charge_by_running_empty(other: Path) -> None:
    queue = FairQueue[Path]()
    fill(queue, BUSY, 1)
    fill(queue, other, 100)
    serve(queue, 2, {BUSY: 30})
    fill(queue, BUSY, 1)
    assert serve(queue, 28) == {other: 28}
    assert serve(queue, 3)[BUSY] == 1


def test_a_flow_goes_by_rank_and_then_by_arrival() -> None:
    queue = FairQueue[str]()
    for rank, item in ((2, "d"), (1, "c"), (0, "b"), (0, "a")):
        queue.push(BUSY, rank, item)
    assert [queue.pop() for _ in range(4)] == ["b", "a", "c", "d"]


def test_sizes_fall_as_items_are_served() -> None:
    queue = FairQueue[Path]()
    fill(queue, BUSY, 3)
    fill(queue, ("n1", "t2"), 1)
    assert (len(queue), queue.size_of(["n1"]), queue.size_of(BUSY), queue.size_of(["n2"])) == (4, 4, 3, 0)
    serve(queue, 4)
    assert (len(queue), queue.size_of(["n1"]), queue.size_of(BUSY)) == (0, 0, 0)
